"""What a participant's watchdog tells the coordinators while user code holds the event loop."""

from __future__ import annotations

from typing import Annotated

import msgspec

_Text = Annotated[str, msgspec.Meta(max_length=2_000)]


class Busy(msgspec.Struct, frozen=True, kw_only=True):
    """This process runs, but cannot use its control connection. It is the JSON body of ``POST /v1/participant``."""

    participant: _Text
    boot_id: _Text
    """Identifies the process, which may not have received its session number yet."""
    agent: _Text = ""
    sentence: _Text = ""
    """Describes the code that is blocking the loop; empty if it has only been blocked briefly."""

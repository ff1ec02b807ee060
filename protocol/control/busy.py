"""What a participant's watchdog tells the coordinators while user code holds the event loop."""

from __future__ import annotations

from typing import Annotated

import msgspec

_Text = Annotated[str, msgspec.Meta(max_length=2_000)]


class Busy(msgspec.Struct, frozen=True, kw_only=True):
    """This process runs, but cannot use its control connection. It is the JSON body of ``POST /v1/participant``."""

    participant: _Text
    boot_id: _Text
    """Names the process. It may not have read yet which session it has."""
    agent: _Text = ""
    sentence: _Text = ""
    """Which code holds the loop, for people; "": it has not held it for long."""

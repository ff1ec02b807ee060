"""The immutable base class of state machines' events (inputs) and effects (outputs).

They are structs, not dataclasses. A module of 35 dataclasses with slots takes 25 ms of CPU at every start of a process,
and one of structs takes 2. When a participant has died, everybody waits for this start. An instance is made in a third
of the time, too.
"""

from __future__ import annotations

import msgspec


class Plain(msgspec.Struct, frozen=True):
    """An event or effect: an immutable object with named fields."""

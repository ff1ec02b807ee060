"""What a turn made of one field, as it is logged."""

from __future__ import annotations

from typing import Final, TypeAlias

import msgspec

NOTHING: Final = msgspec.Raw(b"\xc0")
"""No payload, or no removed keys: msgpack's nil."""

# A value has no keys to remove. In their place, its change says whether the payload is the whole value (`NOTHING`) or edits.
LIST_EDITS: Final = msgspec.Raw(b"\x00")
DICT_EDITS: Final = msgspec.Raw(b"\x01")
SPLIT_EDITS: Final = msgspec.Raw(b"\xc3")
"""See `participant.state.long.split.logged`."""
UNSET: Final = msgspec.Raw(b"\xc2")
"""An undo has gone back to before the value was first set."""


# Plain tuples: a named one takes three times as long to decode, and these are most of what a replay decodes.
Change: TypeAlias = tuple[str, msgspec.Raw, msgspec.Raw]
"""What a turn made of one field: its name, payload, removed keys."""

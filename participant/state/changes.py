"""The representation of a turn's change to one state field in the turn log."""

from __future__ import annotations

from typing import Final, TypeAlias

import msgspec

NOTHING: Final = msgspec.Raw(b"\xc0")
"""No payload, or no removed keys: msgpack's nil."""

# A `value` field has no removed keys, so that slot says whether the payload is the full value (`NOTHING`) or edits.
LIST_EDITS: Final = msgspec.Raw(b"\x00")
DICT_EDITS: Final = msgspec.Raw(b"\x01")
SPLIT_EDITS: Final = msgspec.Raw(b"\xc3")
"""The payload edits long lists or dicts nested inside the value (`participant.state.long.split.logged`)."""
UNSET: Final = msgspec.Raw(b"\xc2")
"""An undo reverted the field to before it was first set."""


# Plain tuples: a named one takes three times as long to decode, and these are most of what a replay decodes.
Change: TypeAlias = tuple[str, msgspec.Raw, msgspec.Raw]
"""A change to one field: (name, payload, removed keys)."""

"""Digests the single values of a call, for `participant.agents.steps.rivals`. No I/O."""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import TYPE_CHECKING, Final

from blake3 import blake3

from participant.agents.steps.heuristics.forms import BY_CLASS, CLASS, DEFAULTS

if TYPE_CHECKING:
    from participant.agents.steps.heuristics.forms import Form

_CLUES_MAX: Final = 48
_VISITED_MAX: Final = 256
_CLUE_BYTES: Final = 5


def clues_of(label: str, form: Form, key: bytes) -> tuple[bytes, ...]:
    """Digest the outermost values of a form with their paths. A short value could be looked up without the `key`."""
    pending = deque([(label, form)])
    clues: list[bytes] = []
    for _ in range(_VISITED_MAX):
        if not pending or len(clues) == _CLUES_MAX:
            break
        path, part = pending.popleft()
        if type(part) is list:
            pending += [(f"{path}.{index}", item) for index, item in enumerate(part[:_CLUES_MAX])]
        elif type(part) is dict:
            skipped = {BY_CLASS, CLASS, DEFAULTS, *part.get(DEFAULTS, ())}
            names = islice((name for name in part if name not in skipped), _CLUES_MAX)
            pending += [(f"{path}.{name}", part[name]) for name in names]
        elif part is not None:
            clues.append(blake3(ascii((path, part)).encode(), key=key).digest(length=_CLUE_BYTES))
    return tuple(clues)

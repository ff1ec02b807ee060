"""Digests a step's bound values one by one, as releases 0.6.0 to 0.8.0 have recorded them. No I/O.

`participant.legacy.adoption` learns from these which values of an old record differ from run to run.
"""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import Final

from blake3 import blake3

from participant.agents.steps.heuristics.forms import BY_CLASS, CLASS, DEFAULTS, TABLES, Form

_VALUES_MAX: Final = 48
_VISITED_MAX: Final = 256
_DIGEST_BYTES: Final = 5


def value_digests(form: Form, turn_id: bytes) -> tuple[bytes, ...]:
    """Digest the outermost values of a form with their paths."""
    key = blake3(turn_id, derive_key_context="cleancut v1 clues of a turn").digest()
    pending = deque([("bound", form)])
    digests: list[bytes] = []
    for _ in range(_VISITED_MAX):
        if not pending or len(digests) == _VALUES_MAX:
            break
        path, part = pending.popleft()
        if type(part) is list:
            pending += [(f"{path}.{index}", item) for index, item in enumerate(part[:_VALUES_MAX])]
        elif type(part) is dict:
            skipped = {BY_CLASS, CLASS, DEFAULTS, TABLES, *part.get(DEFAULTS, ())}
            names = islice((name for name in part if name not in skipped), _VALUES_MAX)
            pending += [(f"{path}.{name}", part[name]) for name in names]
        elif part is not None:
            digests.append(blake3(ascii((path, part)).encode(), key=key).digest(length=_DIGEST_BYTES))
    return tuple(digests)

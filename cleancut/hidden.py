"""Raises a clear error if a user's module shadows `participant`. `participant.hidden` checks the other packages."""

from __future__ import annotations

import os
from importlib.util import find_spec

_found = find_spec("participant")
if _found is not None and _found.origin is not None and os.path.isfile(_found.origin):
    _ours = "hidden" + os.path.splitext(_found.origin)[1]
    if not any(os.path.isfile(os.path.join(folder, _ours)) for folder in _found.submodule_search_locations or ()):
        raise ImportError(
            f"{_found.origin} hides Cleancut's package 'participant': rename it, or move it into a package of yours",
            name="participant",
            path=_found.origin,
        )

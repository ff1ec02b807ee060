"""Names a user's module that hides `participant`. The check of the other packages is in there: `participant.hidden`."""

from __future__ import annotations

import os
from importlib.util import find_spec

_found = find_spec("participant")
if _found is not None and _found.origin is not None and os.path.isfile(_found.origin):
    _ours = "hidden" + os.path.splitext(_found.origin)[1]
    if not any(os.path.isfile(os.path.join(each, _ours)) for each in _found.submodule_search_locations or ()):
        raise ImportError(
            f"{_found.origin} hides Cleancut's package 'participant': rename it, or move it into a package of yours",
            name="participant",
            path=_found.origin,
        )

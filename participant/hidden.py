"""Detects a user module that shadows one of Cleancut's top-level packages, without importing either."""

from __future__ import annotations

import os
from importlib.util import find_spec


def require_package(name: str, module: str) -> None:
    """Check that `name` is the package that has this module. Nothing is imported, so no code of the user runs.

    Raises:
        ImportError: Something else has that name.
    """
    spec = find_spec(name)
    if spec is None or spec.origin is None or not os.path.isfile(spec.origin):
        return
    suffix = os.path.splitext(spec.origin)[1]
    if not any(os.path.isfile(os.path.join(path, module + suffix)) for path in spec.submodule_search_locations or ()):
        raise ImportError(
            f"{spec.origin} hides Cleancut's package {name!r}: rename it, or move it into a package of yours",
            name=name,
            path=spec.origin,
        )


require_package("protocol", "envelope")

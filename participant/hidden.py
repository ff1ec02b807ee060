"""Names a user's module that hides one of Cleancut's packages. It imports none of them."""

from __future__ import annotations

import os
from importlib.util import find_spec


def demand_package(name: str, module: str) -> None:
    """Check that `name` is the package that has this module. Nothing is imported, so no code of the user runs.

    Raises:
        ImportError: Something else has that name.
    """
    found = find_spec(name)
    if found is None or found.origin is None or not os.path.isfile(found.origin):
        return
    suffix = os.path.splitext(found.origin)[1]
    if not any(os.path.isfile(os.path.join(each, module + suffix)) for each in found.submodule_search_locations or ()):
        raise ImportError(
            f"{found.origin} hides Cleancut's package {name!r}: rename it, or move it into a package of yours",
            name=name,
            path=found.origin,
        )


demand_package("protocol", "envelope")

"""Loads what an option names as ``module:attribute``: users' agents, rules and functions."""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Callable
from operator import attrgetter
from typing import Any

from coordinator.cli.display.output import safe
from coordinator.cli.exits import Exit, Failure


def load(option: str, place: str, default: str = "", make: Callable[[Any], Any] = lambda found: found) -> Any:  # noqa: ANN401 - the user's own
    """Import a user's object. As with ``python -m``, its module may be in the current directory.

    Args:
        option: The option to name in errors, such as ``--app``.
        place: ``module:attribute``. The attribute may have dots.
        default: The attribute, if `place` is only a module. Without a default, ``module.attribute`` is understood, too.
        make: Converts the imported object. Its exceptions are reported like import errors.

    Raises:
        Failure: It cannot be loaded.
    """
    import pkgutil

    module, _, attribute = place.partition(":")
    sys.path.insert(0, here := os.getcwd())
    try:
        if not (attribute := attribute or default):
            return make(pkgutil.resolve_name(place))
        return make(attrgetter(attribute)(importlib.import_module(module)))
    except (Exception, SystemExit) as error:  # a script that exits must not end the command as if all were well
        problem = f"{option} {safe(place)} cannot be loaded: {type(error).__name__}: {error}"
        hint = f"name it module:attribute, such as shop:{default or 'function'} for shop.py in this folder"
        raise Failure(Exit.USAGE, problem, hint) from error
    finally:
        # User code may import more later. At the end of the path, the directory cannot shadow our modules.
        sys.path.remove(here)
        if here not in sys.path:
            sys.path.append(here)


def agents_of(target: Any) -> Any:  # noqa: ANN401 - the user's own
    """Resolve the value of ``--app``: call it if it is a factory function, else return it unchanged."""
    return target() if callable(target) and not hasattr(target, "__cleancut_code__") else target

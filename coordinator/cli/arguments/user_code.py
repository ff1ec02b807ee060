"""Loads what an option names as ``module:attribute``: users' agents, rules and functions."""

from __future__ import annotations

import importlib
import os
import sys
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from coordinator.cli.display.output import safe
from coordinator.cli.exits import Exit, Failure

if TYPE_CHECKING:
    from collections.abc import Callable


def load(option: str, place: str, default: str = "", make: Callable[[Any], Any] = lambda found: found) -> Any:  # noqa: ANN401 - the user's own
    """Import a user's object. As with ``python -m``, its module may lie in the current folder.

    Args:
        option: For the message, such as ``--app``.
        place: ``module:attribute``. The attribute may have dots.
        default: The attribute, if `place` is only a module. Without a default, ``module.attribute`` is understood, too.
        make: Turns the object into what is returned. Its errors are told like those of the import.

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
        what = f"{option} {safe(place)} cannot be loaded: {type(error).__name__}: {error}"
        hint = f"name it module:attribute, such as shop:{default or 'function'} for shop.py in this folder"
        raise Failure(Exit.USAGE, what, hint) from error
    finally:
        # The user's functions may import more when they run. At the end of the path, the folder hides no module of ours.
        sys.path.remove(here)
        sys.path += [here] * (here not in sys.path)


def agents_of(found: Any) -> Any:  # noqa: ANN401 - the user's own
    """What ``--app`` stands for: a function that is no class of agents makes them."""
    return found() if callable(found) and not hasattr(found, "__cleancut_code__") else found

"""Package names that are imported when they are first used (PEP 562), so that importing a package costs nothing.

``cleancut --help`` imports `coordinator`, and with it whatever `coordinator/__init__.py` imports: networkx and aiohttp
alone are most of a second. So the packages' ``__init__`` files import nothing. Each holds its public names twice: as
``Name as Name`` under ``if TYPE_CHECKING:``, for type checkers and editors, and in the table given to `lazy_exports`.
That call stands in the ``else``, because a type checker that saw ``__getattr__`` would let every misspelt name pass. A
new name also goes into ``public_names.txt`` of the tests, which compare all three.

A name that is also a submodule's (``protocol.snapshot``) cannot be exported: the import system sets the submodule as an
attribute of its package, and which of the two a user saw would depend on what had been imported before.
"""

from __future__ import annotations

import gc
import importlib
import sys
from collections.abc import Callable, Iterable, Mapping
from types import ModuleType
from typing import Any


def import_quickly(module: str) -> ModuleType:
    """Import with the garbage collector off. Imported objects live forever, so collecting only wastes time."""
    collects = gc.isenabled()
    known = len(sys.modules)
    gc.disable()
    try:
        return importlib.import_module(module)
    finally:
        if collects:
            if len(sys.modules) > known and not gc.get_freeze_count():
                # This pair moves all objects into the oldest generation. Otherwise two collections would walk them
                # there.
                gc.freeze()
                gc.unfreeze()
            gc.enable()


class LazyModule:
    """A proxy that imports a module on first attribute access.

    aiohttp takes as long to import as a whole participant, and only the HTTP API and the HTTP sink need it.
    """

    def __init__(self, module: str) -> None:
        self._module = module

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401 - whatever the module has
        value = getattr(import_quickly(self._module), name)
        setattr(self, name, value)
        return value


def lazy_exports(
    package: str, table: Mapping[str, Iterable[str]], modules: tuple[str, ...] = ()
) -> tuple[Callable[[str], Any], Callable[[], list[str]], list[str]]:
    """Make a package's ``__getattr__``, ``__dir__`` and ``__all__``.

    Args:
        package: The package's ``__name__``.
        table: From the full name of a module to the public names that come from it.
        modules: Submodules that need no ``import`` of their own.
    """
    module_of = {name: module for module, names in table.items() for name in names}

    def __getattr__(name: str) -> Any:  # noqa: ANN401, N807 - PEP 562 fixes name and type
        if name in modules:
            return import_quickly(f"{package}.{name}")
        module = module_of.get(name)
        if module is None:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        value = getattr(import_quickly(module), name)
        # Kept, so that the next use is an ordinary attribute and two uses are one object.
        setattr(sys.modules[package], name, value)
        return value

    def __dir__() -> list[str]:  # noqa: N807 - PEP 562
        return sorted({*vars(sys.modules[package]), *module_of, *modules})

    return __getattr__, __dir__, sorted(module_of)

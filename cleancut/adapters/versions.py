"""Checks that an installed framework has the hooks that its adapter needs."""

from __future__ import annotations

import inspect
import pkgutil
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from importlib import metadata

from participant.state.warn_once import warn_once
from protocol.advice import EXTRAS, install_command


@dataclass(frozen=True)
class Framework:
    """What an adapter needs of its framework, and the range of versions that ``make test-frameworks`` has tested."""

    package: str
    oldest: str
    newest: str
    extra: str
    """The extra of Cleancut that installs the package."""
    hooks: Mapping[str, Collection[str]]
    """For each name, written as ``module:Class.attribute``, the parameters that it must have."""

    def check(self) -> None:
        """Check the hooks, and warn once if the version is untested. Each ``kind()`` calls this."""
        self.check_hooks()
        self.warn_if_untested()

    def warn_if_untested(self) -> None:
        """Warn once if the installed version is outside the tested range."""
        if not _release(self.oldest) <= _release(self._installed or "") <= _release(self.newest):
            warn_once(
                f"{self.package} {self._installed or 'of unknown version'} is untested with this release of Cleancut, "
                f"but has the hooks that the adapter needs. Tested versions: {self.oldest} to {self.newest}."
            )

    def check_hooks(self) -> None:
        """Raise an `ImportError` that names the tested versions if a hook or one of its parameters is missing."""
        for name, parameters in self.hooks.items():
            try:
                hook = pkgutil.resolve_name(name)
            except (ImportError, AttributeError) as error:
                raise self._incompatible(f"{name} is missing") from error
            for parameter in parameters:
                if not _takes(hook, parameter):
                    raise self._incompatible(f"{name} has no parameter {parameter!r}")

    @contextmanager
    def importing(self) -> Iterator[None]:
        """Wrap an adapter's imports. The hooks are checked first, so an incompatible framework is never patched."""
        self.check_hooks()
        try:
            yield
        except (ImportError, AttributeError, TypeError) as error:
            raise self._incompatible(f"{type(error).__name__}: {error}") from error

    @cached_property
    def _installed(self) -> str | None:
        try:
            return metadata.version(self.package)
        except metadata.PackageNotFoundError:
            return None

    def _incompatible(self, reason: str) -> ImportError:
        if self._installed is None:
            return _not_installed(self.package, self.extra)
        return ImportError(
            f"Cleancut's adapter does not work with {self.package} {self._installed}: {reason}. "
            f"Tested versions: {self.oldest} to {self.newest}. "
            f"Upgrade Cleancut, or pip install '{self.package}>={self.oldest},<={self.newest}'"
        )


def _not_installed(package: str, extra: str) -> ImportError:
    # An adapter from another project has no extra of Cleancut.
    is_ours = any(requirement.startswith(package) for requirement in EXTRAS.get(extra, ()))
    remedy = install_command(extra) if is_ours else f"pip install '{package}'"
    return ImportError(f"this adapter needs {package}: {remedy}")


def _takes(function: Callable[..., object], name: str) -> bool:
    # A tracing library may have wrapped the function in one that takes any keywords.
    parameters = inspect.signature(function).parameters.values()
    return any(parameter.name == name or parameter.kind is parameter.VAR_KEYWORD for parameter in parameters)


def _release(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]


@contextmanager
def tried_with(package: str, version: str, *, extra: str) -> Iterator[None]:
    """Wrap an adapter's imports, or code that depends on the framework's classes but runs no user code.

    Any version is accepted as long as it works::

        with tried_with("pydantic-ai-slim", "2.82.0", extra="pydantic-ai"):
            from pydantic_ai import durable_exec

    Args:
        package: The name under which the framework is installed.
        version: The version with which the adapter was tested.
        extra: The extra of Cleancut that installs it.

    Raises:
        ImportError: The block raised an `ImportError`, `AttributeError` or `TypeError`, and the package is missing or
            has another version. The message names both versions.
    """
    try:
        yield
    except (ImportError, AttributeError, TypeError) as error:
        try:
            installed = metadata.version(package)
        except metadata.PackageNotFoundError:
            raise _not_installed(package, extra) from error
        if installed == version:
            raise
        raise ImportError(
            f"Cleancut's adapter was tried with {package} {version}, and does not work with {installed}, which is "
            f"installed ({type(error).__name__}: {error}). Upgrade Cleancut, or pip install '{package}=={version}'"
        ) from error

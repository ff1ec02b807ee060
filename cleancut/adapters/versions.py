"""Names both versions when a framework is not as its adapter expects."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from importlib import metadata


@contextmanager
def tried_with(package: str, version: str, *, extra: str) -> Iterator[None]:
    """Put this around an adapter's imports, and around code that relies on the framework's classes but runs none of the user's.

    No version is refused as long as it works::

        with tried_with("pydantic-ai-slim", "2.82.0", extra="pydantic-ai"):
            from pydantic_ai import durable_exec

    Args:
        package: The name under which the framework is installed.
        version: The one that the adapter was tried with.
        extra: The extra of Cleancut that installs it.

    Raises:
        ImportError: The block has raised an `ImportError`, `AttributeError` or `TypeError`, and the package is missing or
            has another version. The text names both versions.
    """
    try:
        yield
    except (ImportError, AttributeError, TypeError) as error:
        try:
            installed = metadata.version(package)
        except metadata.PackageNotFoundError:
            raise ImportError(f"this adapter needs {package}: pip install 'cleancut[{extra}]'") from error
        if installed == version:
            raise
        raise ImportError(
            f"Cleancut's adapter was tried with {package} {version}, and does not work with {installed}, which is "
            f"installed ({type(error).__name__}: {error}). Upgrade Cleancut, or pip install '{package}=={version}'"
        ) from error

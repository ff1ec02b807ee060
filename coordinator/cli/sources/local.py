"""Reading a participant's local folder without any coordinator: ``--local DIR``.

The reader belongs to the participant's package. It is imported by name when it is needed, so that the coordinator's
package does not depend on it.
"""

from __future__ import annotations

import functools
import importlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import click

from coordinator.cli.exits import Exit, Failure
from protocol.errors import ConfigError

_READERS = "participant.runtime.offline"
SESSION: Final = "cleancut.session"
"""The key of a command's `Session` in the ``meta`` of its click context."""


def reader(name: str = "folder_reader") -> Any:  # noqa: ANN401 - a module of another package
    """A module that reads local folders. It can read those that the keyring of the command's cluster has encrypted.

    Raises:
        Failure: It is not installed.
    """
    from protocol.storage.keyring import keyring_path, use_keyring

    context = click.get_current_context(silent=True)
    session = None if context is None else context.meta.get(SESSION)
    with suppress(ConfigError):  # --local needs no usable --dir
        if session is not None and (keyring := keyring_path(session.secret_file)):
            use_keyring(keyring)
    try:
        return importlib.import_module(f"{_READERS}.{name}")
    except ImportError as error:
        raise Failure(
            Exit.FAILED, f"local folders cannot be read here: {error}", "install the package again, with its extras"
        ) from error


def local_option(function: Callable[..., Any]) -> Callable[..., Any]:
    """``--local DIR`` for a command."""

    @click.option(
        "--local",
        "local",
        metavar="DIR",
        type=click.Path(path_type=Path, file_okay=False),
        help="Read a participant's local folder, or their parent folder, directly. It may be in use.",
    )
    @functools.wraps(function)
    def with_local(*args: Any, **kwargs: Any) -> Any:  # noqa: ANN401 - the command's own
        return function(*args, **kwargs)

    return with_local

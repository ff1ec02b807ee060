"""Connection options shared by all commands.

`coordinator.cli.arguments.settings` interprets them. They are separate so that ``cleancut --help`` imports little.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import click

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path


ADDRESS_DEFAULT: Final = "127.0.0.1:7400"
TIMEOUT_DEFAULT: Final = 10.0


def _to_path(_context: click.Context, _option: click.Parameter, text: str | None) -> Path | None:
    """Convert lazily. ``path_type=Path`` would import pathlib, which adds a tenth to the time of ``--help``."""
    from pathlib import Path

    if text is not None and text.startswith(("postgres:/", "postgresql:/")):
        raise click.BadParameter("this is the URL of a database: give it to --database")
    return None if text is None else Path(text)


def cluster_options[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Add the connection options to a command, which receives them as keyword arguments."""
    decorators = (
        click.option(
            "--coordinators",
            metavar="HOST:PORT,...",
            help=f"Coordinators' API addresses [CLEANCUT_COORDINATORS; {ADDRESS_DEFAULT}].",
        ),
        click.option(
            "--dir",
            "folder",
            type=click.Path(),
            callback=_to_path,
            help="Folder of a program, of `keys init` or of a demo [CLEANCUT_DIR].",
        ),
        click.option("--database", metavar="URL", help="The workers' PostgreSQL [CLEANCUT_DATABASE]."),
        click.option(
            "--secret-file",
            type=click.Path(),
            callback=_to_path,
            help="The cluster's secret; the token derives from it [CLEANCUT_SECRET_FILE].",
        ),
        click.option(
            "--token",
            "--token-file",
            "token_file",
            type=click.Path(),
            callback=_to_path,
            help="File that contains an access token [CLEANCUT_TOKEN_FILE].",
        ),
        click.option(
            "--ca",
            type=click.Path(),
            callback=_to_path,
            help="CA certificate for verifying https:// coordinators [CLEANCUT_CA].",
        ),
        click.option(
            "--timeout",
            type=click.FloatRange(min=0, min_open=True, max=86_400),
            help=f"Seconds to wait for an answer [{TIMEOUT_DEFAULT:.0f}].",
        ),
        click.option("--json", "as_json", is_flag=True, help="Print a single JSON document."),
    )
    for decorate in reversed(decorators):
        function = decorate(function)
    return function

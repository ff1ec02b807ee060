"""``cleancut ui``: serves the web UI on this machine."""

from __future__ import annotations

from typing import Final

import click

from coordinator.cli.arguments.settings import Session, pass_session

PORT: Final = 7480


@click.command()
@click.option(
    "--port", type=click.IntRange(0, 65_535), help=f"Port on 127.0.0.1 [{PORT}, or a free one if that is taken]."
)
@click.option("--open/--no-open", "opens", default=True, help="Open a browser, or only print the link [open].")
@click.option("--read-only", is_flag=True, help="Disable all changes, as with a viewer token.")
@pass_session
def ui(session: Session, *, port: int | None, opens: bool, read_only: bool) -> None:
    """Serve the web UI for a folder, a database or a cluster, until Ctrl-C.

    Prints a single-use login link, and a new one after each login. The UI has operator rights with the secret, and
    otherwise those of the token. A folder or database can be inspected while its program is stopped.
    """
    import asyncio

    from coordinator.cli.ui.server import serve

    asyncio.run(serve(session, (PORT, 0) if port is None else (port,), opens=opens, read_only=read_only))

"""``cleancut ui``: the page, on this machine."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import click

from coordinator.cli.arguments.settings import looks_at_cluster

if TYPE_CHECKING:
    from coordinator.cli.arguments.settings import Session

PORT: Final = 7480


@click.command()
@click.option("--port", type=click.IntRange(0, 65_535), help=f"On 127.0.0.1 [{PORT}, or a free one if that is taken].")
@click.option("--open/--no-open", "opens", default=True, help="Open a browser, or only print the link [open].")
@click.option("--read-only", is_flag=True, help="Look, and change nothing, as with a viewer's token.")
@looks_at_cluster
def ui(session: Session, *, port: int | None, opens: bool, read_only: bool) -> None:
    """Open the page for a folder, a database or a cluster, until Ctrl-C.

    It prints a link that logs one browser in, and then the next link. The page has the rights of the command: an operator's with
    the secret, or else those of the token. A folder or a database can be looked at while nothing runs.
    """
    import asyncio

    from coordinator.cli.ui.server import serve

    asyncio.run(serve(session, (PORT, 0) if port is None else (port,), opens=opens, read_only=read_only))

"""Sends a decision with the preview that it confirms (`protocol.previews`), and shows what has changed since."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import click

from coordinator.cli.display.output import items, note, plural
from coordinator.cli.exits import Exit, Failure
from protocol.settings import decode_text

type Preview = list[dict[str, str]]

CHANGED: Final = "preview-changed"
_SHOWN_MAX: Final = 20


def _read_preview(_context: click.Context, _parameter: click.Parameter, path: Path | None) -> Preview | None:
    if path is None:
        return None
    try:
        return list(json.loads(decode_text(str(path), path.read_bytes()))["preview"])
    except ValueError, KeyError, TypeError:
        raise click.BadParameter(f"{path} is not the output of this command's preview with --json") from None


seen_option = click.option(
    "--seen",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    callback=_read_preview,
    metavar="FILE",
    help="The --json output of a preview. The command is refused if that has changed.",
)


def show(preview: Preview) -> None:
    """Print consequences on standard error."""
    for item in preview[:_SHOWN_MAX]:
        note(item["text"])
    if rest := len(preview[_SHOWN_MAX:]):
        note(f"and {rest:,} more")


def show_differences(refusal: Failure) -> None:
    """Print how a preview has changed."""
    differences = items(refusal.details, "differences")
    note("nothing was done, because this has changed since the preview:")
    for difference in differences[:_SHOWN_MAX]:
        note(f"  was: {difference['before']['text'] if difference['before'] else 'not shown'}")
        note(f"  now: {difference['now']['text']}")
    if rest := len(differences[_SHOWN_MAX:]):
        note(f"  and {plural(rest, 'more difference')}")


def send_as_seen[T](send: Callable[[dict[str, Any]], T], seen: Preview) -> T:
    """Send a decision. If its preview has changed, show the difference and fail. `send` adds keys to the body."""
    try:
        return send({"seen": seen})
    except Failure as failure:
        if failure.code == CHANGED:
            show_differences(failure)
        raise


def send_unasked[T](send: Callable[[dict[str, Any]], T], seen: Preview) -> T:
    """As `send_as_seen`, for a command that asks nobody. It was given for whatever is there, so it goes through."""
    try:
        return send({"seen": seen} if seen else {})
    except Failure as failure:
        if failure.code != CHANGED:
            raise
        show([difference["now"] for difference in items(failure.details, "differences")])
        return send({})


def send_confirmed[T](
    send: Callable[[dict[str, Any]], T], seen: Preview, *, way_out: str, keeps_newer: bool = False
) -> T:
    """As `send_as_seen`, but ask again after each difference.

    A busy cluster may never stand still for long enough, so the question also offers `way_out`. That sends no preview,
    or with `keeps_newer` the current one for a restore that spares newer input. With "", there is none.
    """
    while True:
        try:
            return send_as_seen(send, seen)
        except Failure as failure:
            if failure.code != CHANGED:
                raise
            newer = [difference["now"] for difference in items(failure.details, "differences")]
        seen = [*{(item["kind"], item["subject"]): item for item in (*seen, *newer)}.values()]
        answer = click.prompt(
            f"Continue? y: with this change; {way_out and f'a: {way_out}; '}n: no",
            type=click.Choice("yan" if way_out else "yn", case_sensitive=False),
            default="n",
            show_choices=False,
            err=True,
        )
        if answer == "n":
            raise Failure(Exit.REFUSED, "nothing was changed", code="not-confirmed")
        if answer == "a":
            return send_as_seen(lambda keys: send(keys | {"keep_newer": True}), seen) if keeps_newer else send({})

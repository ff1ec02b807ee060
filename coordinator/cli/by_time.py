"""``--at TIME`` in place of an epoch. `by_time` gives a command the option, and `looks_at_cluster` looks the epoch up."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import click

from coordinator.cli.exits import Exit, Failure
from coordinator.cli.kinds import AT, EpochKind
from coordinator.cli.output import field, items, note
from protocol.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime

    from coordinator.cli.settings import Session

_PAGE: Final = 1000
_HELP: Final = 'In place of an epoch: the newest one before "14:01", "2h ago" or "2026-03-01 14:01Z".'


def by_time(command: click.Command) -> None:
    """Give a command ``--at``, if it takes an epoch."""
    epochs = [each for each in command.params if isinstance(each.type, EpochKind)]
    if not epochs:
        return
    command.params.append(click.Option(["--at"], metavar="TIME", expose_value=False, help=_HELP))
    parse, flag = command.parse_args, epochs[0].opts[:1] if isinstance(epochs[0], click.Option) else []

    def parse_args(ctx: click.Context, args: list[str]) -> list[str]:
        rest: list[str] = []
        words = iter(args)
        for word in words:
            if word == "--":
                rest += [word, *words]
            elif word.partition("=")[0] == "--at":
                time = AT + (word.partition("=")[2] if "=" in word else next(words, ""))
                # One epoch is the first argument. Two count in the order in which they are written.
                at = 0 if len(epochs) == 1 else len(rest)
                rest[at:at] = [*flag, time]
            else:
                rest.append(word)
        return parse(ctx, rest)

    command.parse_args = parse_args  # type: ignore[method-assign]


def look_up(session: Session, when: datetime, options: dict[str, Any]) -> int:
    """The newest epoch before a time, which is said. The coordinators are asked only if the command knows of no store.

    Raises:
        Failure: There is none.
    """
    from protocol.offline.times import beginnings, epoch_at, in_words

    store, cluster = (options.get(f"from_{name}", options.get(name)) for name in ("store", "cluster"))
    known = session.description.get("store") or session.env.get("CLEANCUT_STORE")
    in_store = store or (known and not session.given.coordinators)
    epochs = beginnings(session.open_store(store, cluster)) if in_store else _listed(session)
    try:
        epoch, began = epoch_at(epochs, when)
    except ConfigError as error:
        raise Failure(Exit.NOT_FOUND, error.problem, "`cleancut epoch list` shows the epochs, in UTC") from None
    note(f"epoch {epoch}, of {in_words(began)}, is the newest before {in_words(when)}")
    return epoch


def _listed(session: Session) -> Iterator[tuple[int, int]]:
    before = None
    while True:
        document = session.client.read("epochs", query={"limit": _PAGE, "before": before})
        for row in items(document, "epochs"):
            before = field(row, "epoch")
            if field(row, "state") == "committed" and not field(row, "retired"):
                yield before, field(row, "started_at_ms") * 1_000_000
        if not field(document, "more"):
            return

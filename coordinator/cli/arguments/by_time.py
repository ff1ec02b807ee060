"""``--at TIME`` in place of an epoch. `by_time` gives a command the option, and `looks_at_cluster` looks the epoch up."""

from __future__ import annotations

from typing import Final

import click

from coordinator.cli.arguments.parameter_types import AT, EpochKind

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

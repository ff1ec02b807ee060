"""Lets commands select an epoch with ``--at TIME``.

`by_time` adds the option and rewrites it into the epoch argument. `pass_session` resolves it to a number.
"""

from __future__ import annotations

from typing import Final

import click

from coordinator.cli.arguments.parameter_types import AT, EpochKind

_HELP: Final = 'Select the newest epoch before a time: "14:01", "2h ago" or "2026-03-01 14:01Z".'


def by_time(command: click.Command) -> None:
    """Give a command ``--at``, if it takes an epoch."""
    epochs = [param for param in command.params if isinstance(param.type, EpochKind)]
    if not epochs:
        return
    command.params.append(click.Option(["--at"], metavar="TIME", expose_value=False, help=_HELP))
    parse = command.parse_args
    flag = epochs[0].opts[:1] if isinstance(epochs[0], click.Option) else []

    def parse_args(ctx: click.Context, args: list[str]) -> list[str]:
        rest: list[str] = []
        words = iter(args)
        for word in words:
            if word == "--":
                rest += [word, *words]
            elif word.partition("=")[0] == "--at":
                time = AT + (word.partition("=")[2] if "=" in word else next(words, ""))
                # A single epoch is always the first argument. Two epochs keep their command-line order.
                index = 0 if len(epochs) == 1 else len(rest)
                rest[index:index] = [*flag, time]
            else:
                rest.append(word)
        return parse(ctx, rest)

    command.parse_args = parse_args  # type: ignore[method-assign]

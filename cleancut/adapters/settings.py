"""Turns the settings of one message into options for its run."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, TypeAlias

from cleancut.adapters.messages import Say, SayWith
from participant import Context, Rejected

Configure: TypeAlias = Callable[[Context, dict[str, Any]], Mapping[str, Any] | Awaitable[Mapping[str, Any]]]
"""Takes a turn's context and its message's settings, and returns options that replace those of the kind."""


async def options_for(
    ctx: Context, message: Say | None, configure: Configure | None, allowed: Collection[str]
) -> dict[str, Any]:
    """The options that a kind's ``configure=`` returns for a message.

    Settings come from callers, so they reach a framework only through that function. Otherwise any caller could
    replace a user id that the program has put into a run's context.

    Raises:
        Rejected: The message has settings and the kind takes none, or `configure` cannot use them.
        TypeError: `configure` returned something other than a mapping of `allowed` options.
    """
    settings = dict(message.settings) if isinstance(message, SayWith) else {}
    if configure is None:
        if settings:
            raise Rejected(f"{ctx.self_id} takes no settings. Pass configure= to its kind(), or send a plain Say.")
        return {}
    try:
        returned = configure(ctx, settings)
        options: object = await returned if inspect.isawaitable(returned) else returned
    except (LookupError, ValueError, TypeError) as error:
        name = type(error).__name__
        raise Rejected(f"{ctx.self_id} cannot use the message's settings: {name}: {error}", error=name) from error
    if not isinstance(options, Mapping):
        raise TypeError(f"configure= must return a dict of options, got {type(options).__name__}")
    unknown = options.keys() - set(allowed)
    if unknown:
        raise TypeError(f"configure= returned the unknown option {min(unknown)!r}. Use {', '.join(sorted(allowed))}.")
    return dict(options)

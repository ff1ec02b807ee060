"""Turns the settings of one message into options for its run."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, TypeAlias

from cleancut.adapters import browser_tools
from cleancut.adapters.identity.digest import Digester, combine
from cleancut.adapters.identity.parts import changed_keys, parts_of
from cleancut.adapters.identity.scope import Scope
from cleancut.adapters.messages import Say, SayWith
from cleancut.adapters.values import Changes
from participant import Context
from participant.agents.calls.errors import repairable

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
    settings.pop(browser_tools.SETTING, None)
    if configure is None:
        if settings:
            raise repairable(f"{ctx.self_id} takes no settings. Pass configure= to its kind(), or send a plain Say.")
        return {}
    try:
        returned = configure(ctx, settings)
        options: object = await returned if inspect.isawaitable(returned) else returned
    except (LookupError, ValueError, TypeError) as error:
        name = type(error).__name__
        raise repairable(f"{ctx.self_id} cannot use the message's settings: {name}: {error}", error=name) from error
    if not isinstance(options, Mapping):
        raise TypeError(f"configure= must return a dict of options, got {type(options).__name__}")
    unknown = options.keys() - set(allowed)
    if unknown:
        raise TypeError(f"configure= returned the unknown option {min(unknown)!r}. Use {', '.join(sorted(allowed))}.")
    return dict(options)


def forget_overridden(deps: object, changed: Any, configured: Any) -> None:  # noqa: ANN401 - state fields
    """Drop the saved change of each part that this message's settings have given another value than the last one's.

    Args:
        deps: The message's new ``deps`` or context.
        changed: What the conversation's earlier runs have changed.
        configured: The digests of the previous message's parts, which this function updates.
    """
    digester = Digester(Scope(), {})
    saved = Changes(deps, shared=True).before
    digests = {
        key: combine(key, [digester.data(part)]).literal for key, part in parts_of(deps).items() if saved.get(key)
    }
    before = dict(configured.items())
    for key in changed_keys(before, digests):
        if key not in digests:
            del configured[key]
            continue
        configured[key] = digests[key]
        if before and key in changed:  # the message that introduces `configure` has nothing to compare with
            del changed[key]

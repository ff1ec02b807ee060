"""Replaces steps with recorded results or fakes ("stand-ins") when a test resumes from a `Moment`.

A step's real function is called only if its stand-in is `RUN`.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any, Final

from participant.agents.steps.rules import DidNotHappen, NotDone, StepCall, outcome_of
from participant.effects.entries import plain_name
from protocol.errors import ConfigError, SnapshotError

if TYPE_CHECKING:
    from participant.testing.moment import Moment
    from protocol.epochs.journal import FinishedStep

RUN: Final = object()
"""A stand-in that lets the step's own function run: for the nodes of a graph, or a model that only pretends."""


class StandIns:
    """The steps of one run. A participant gets this among its hooks.

    Args:
        given: A step's name or function -> a function that takes its arguments, or its result.
        moment: Provides the steps' outcomes in the original cluster.
    """

    def __init__(self, given: Mapping[Any, object], moment: Moment) -> None:
        if not isinstance(given, Mapping):
            raise ConfigError("stand_ins", 'give a dict by the names of steps, such as {"charge": pretend_to_charge}')
        self._given = {getattr(step, "__func__", step): instead for step, instead in given.items()}
        self._moment = moment
        self._done: dict[str, object] = {}
        self._missing: dict[str, str] = {}
        self._unreadable: SnapshotError | None = None

    def __cleancut_instead__(
        self, function: Callable[..., Any], call: StepCall, agent: str, token: str
    ) -> Callable[..., Any]:
        """Return the replacement for a step's function or resolver."""
        name = plain_name(call.name)
        recorded = self._recorded(token)
        recorded = recorded if recorded is not None and recorded.intent == call.intent else None
        key = self._key(function, name if function is call.function else getattr(function, "__name__", ""))
        # The recorded result of a step that may run again, such as a node, would hide the code of today.
        if key is not None and self._given[key] is RUN and (recorded is None or call.reruns_if_outdated):
            return function

        async def step(*arguments: object, **keywords: object) -> object:
            if recorded is not None:
                result = outcome_of(recorded, call.result, agent)
                result = result if call.codec is None else call.codec.decode(result)
            elif key is not None:
                result = await _called(self._given[key], arguments, keywords, without_token=call.wants_token)
            else:
                self._missing.setdefault(name, agent)
                raise NotDone(f"step {name} has no recorded result and no stand-in")
            self._done[token] = result
            return result

        async def resolve(_: str) -> object:
            if key is not None and self._given[key] is not RUN:
                return await _called(self._given[key], (token,), {}, without_token=False)
            return self._done.get(token, DidNotHappen())

        return step if function is call.function else resolve

    def _recorded(self, token: str) -> FinishedStep | None:
        """Look up a step. Read errors are saved for `raise_if_incomplete`, or they would look like step failures."""
        try:
            return None if self._unreadable else self._moment.recorded(token)
        except SnapshotError as error:
            self._unreadable = error
            return None

    def _key(self, function: object, name: str) -> object:
        plain = getattr(function, "__func__", function)
        exact = [key for key in self._given if key is plain or key == name]
        return next(iter(exact or (key for key in self._given if type(key) is str and fnmatchcase(name, key))), None)

    def raise_if_incomplete(self) -> None:
        """Raise a saved ledger error, or `ConfigError` if a step had neither a recorded result nor a stand-in."""
        if self._unreadable is not None:
            raise self._unreadable
        if self._missing:
            steps = ", ".join(f"{name} (of {agent})" for name, agent in sorted(self._missing.items()))
            example = ", ".join(f"{name!r}: ..." for name in sorted(self._missing))
            read = (
                f". The original's steps are in {self._moment.unread}: "
                "give its URL as --effects, or Moment(effects=...)"
            )
            raise ConfigError(
                "stand_ins",
                f"these steps have no recorded result and no stand-in: {steps}. "
                f"Give each a function, a result, or cleancut.testing.RUN for its own function: stand_ins={{{example}}}"
                + (read if self._moment.unread else ""),
            )


async def _called(
    instead: object, arguments: tuple[object, ...], keywords: dict[str, object], *, without_token: bool
) -> object:
    if not callable(instead):
        return instead
    if without_token and "token" not in inspect.signature(instead).parameters:
        del keywords["token"]
    result = instead(*arguments, **keywords)
    return await result if inspect.isawaitable(result) else result

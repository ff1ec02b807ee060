"""Stands in for the steps and agents that a rehearsal must not call.

A call without a record blocks, because its result is unknown. But a deploy may add a harmless step or a read before
recorded work. That call gets a placeholder, and whatever the rehearsal finds afterwards rests on this *assumption*.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from participant.agents.calls.answer_types import encode_answer, returned_by, schema_of
from participant.agents.calls.answers import signal
from participant.agents.context import Context
from participant.agents.messaging.message_types import nearest
from participant.agents.steps.spec import NO_SPEC, spec_of
from participant.effects.entries import plain_name
from participant.runtime.execution.replay.run import run_of
from participant.state.fields import TURN_CONTEXT
from participant.testing.check.placeholders import placeholder
from protocol.calls import ANSWER_TYPE, Answer
from protocol.errors import Unsavable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from participant.agents.agent import Agent, Handler
    from participant.agents.steps.rules import StepCall
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler
    from protocol.envelope import Envelope

_ASSUMPTIONS_MAX: Final = 100
"""For one agent. A loop that polls until it gets a certain result would otherwise never end."""


def is_made_of_steps(call: StepCall, function: Callable[..., Any]) -> bool:
    """Whether this is the function of one of the program's steps, which has made steps in an earlier run."""
    context = TURN_CONTEXT.get()
    if function is not call.function or spec_of(function) is not NO_SPEC or not isinstance(context, Context):
        return False
    return call.nesting_id in run_of(context).nested.parent_ids


class NoSteps:
    """A hook with which no step acts, and no resolver is called.

    With `run_nodes`, the nodes of graphs do run, and so do the program's steps that have recorded steps inside.
    """

    def __init__(self, *, run_nodes: bool = False) -> None:
        self._run_nodes = run_nodes
        self.reached: defaultdict[str, list[StepCall]] = defaultdict(list)
        """The steps that were reached and not called, by agent."""
        self._results: dict[int, asyncio.Future[object]] = {}

    def __cleancut_instead__(
        self, function: Callable[..., Any], call: StepCall, agent: str, _token: str
    ) -> Callable[..., Any]:
        spec = spec_of(function)
        if spec.only_delegates or (self._run_nodes and (spec.is_node or is_made_of_steps(call, function))):
            return function
        self.reached[agent].append(call)
        result = self._results[id(call)] = asyncio.get_running_loop().create_future()

        async def blocked(*_arguments: object, **_keywords: object) -> object:
            return await result

        return blocked

    def finish(self, agent: str, call: StepCall, value: object) -> None:
        """Let a step that was reached return a value."""
        if others := [other for other in self.reached.pop(agent) if other is not call]:
            self.reached[agent] = others
        if not (result := self._results[id(call)]).done():
            result.set_result(value)


class Assumptions:
    """The placeholders of one rehearsal. `classes` are those of the checked program."""

    def __init__(self, steps: NoSteps, classes: Iterable[type[Agent]]) -> None:
        self._steps = steps
        self._classes = {kind: cls for cls in classes for kind in cls.__cleancut_kinds__}
        self._handlers: dict[bytes, Handler] = {}
        """The handler of each new request."""
        self._made: defaultdict[str, list[str]] = defaultdict(list)

    def of(self, agent: str) -> str:
        """Describe what was assumed for an agent, or return ""."""
        return " and ".join(dict.fromkeys(self._made.get(agent, ())))

    def note_request(self, request: Envelope, message: type) -> Handler | None:
        """Remember a call that has no record, and return its handler if the program has it."""
        cls = self._classes.get(request.target.partition("/")[0])
        handlers = {} if cls is None else cls.__cleancut_handlers__
        handler = handlers.get(nearest(message, handlers))
        if handler is not None:
            self._handlers[request.id] = handler
        return handler

    def unblock(self, agent: str, scheduler: TurnScheduler, hides_records: Callable[[StepCall], bool]) -> bool:
        """Give placeholders to the added calls that an agent waits for, and return whether there were any."""
        made = self._made[agent]
        count = len(made)
        if count >= _ASSUMPTIONS_MAX:
            return False
        for call in self._steps.reached.get(agent, ()):
            # The result of an adapter's step, or of one with a codec, has a structure that its type does not show.
            is_plain = spec_of(call.function) is NO_SPEC and call.codec is None
            if is_plain and call.may_overtake and not hides_records(call):
                with suppress(ValueError):
                    value = placeholder(call.result)
                    self._steps.finish(agent, call, value)
                    made.append(f"the new step {plain_name(call.name)} returns {value!r:.60}")
        for wait in scheduler.calls.waits_of(agent):
            if (handler := self._handlers.pop(wait.request, None)) is not None:
                with suppress(TypeError, ValueError, Unsavable):
                    declared = returned_by(handler.function)
                    value = placeholder(schema_of(declared))
                    answer = Answer(
                        wait.request, wait.name, *encode_answer(value, declared, agent), read=handler.read_only
                    )
                    scheduler.mailboxes.deliver([signal(wait.target, agent, ANSWER_TYPE, answer)])
                    made.append(f"the new call with {wait.name} returns {value!r:.60}")
        return len(made) > count

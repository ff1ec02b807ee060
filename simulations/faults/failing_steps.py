"""Makes chosen steps of users' agents raise or time out, before or after their function has acted.

The failure is injected around the function, within the step's time limit. So Cleancut sees what it would see if the
service had failed. Resolvers keep working.
"""

from __future__ import annotations

import asyncio  # noqa: TID251 - it runs on the simulated loop
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from participant.agents.steps.rules import IN_RESOLVER
from participant.effects.entries import plain_name
from participant.runtime.execution.steps.attempts import StepCaller
from simulations.faults.chosen import MOMENTS, PREFIX, describe_chosen
from simulations.world.event_queue import SECOND
from simulations.world.patcher import Patcher

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from participant.agents.context import Context
    from participant.agents.steps.rules import StepCall
    from simulations.faults.chosen import ChosenFaults

_AGENT: Final[ContextVar[str]] = ContextVar("agent of the step")


@contextmanager
def failing_steps(chosen: ChosenFaults) -> Iterator[None]:
    """Ask `chosen` before and after each call of a step's function whether it fails."""

    def noting_agent(real_or_fake: Callable[..., object]) -> Callable[..., object]:
        def select(caller: StepCaller, function: object, call: StepCall, context: Context, token: str) -> object:
            _AGENT.set(context.self_id)  # `StepCaller._call` follows, and is not given the agent
            return real_or_fake(caller, function, call, context, token)

        return select

    def with_failures(call_function: Callable[..., Awaitable[object]]) -> Callable[..., Awaitable[object]]:
        async def call_or_fail(caller: StepCaller, call: StepCall, *arguments: Any) -> object:  # noqa: ANN401 - the method's own
            if IN_RESOLVER.get():
                return await call_function(caller, call, *arguments)
            agent = _AGENT.get()
            await _fail_if_chosen(chosen, "step-started", agent, call)
            result = await call_function(caller, call, *arguments)
            await _fail_if_chosen(chosen, "step-returned", agent, call)
            return result

        return call_or_fail

    patcher = Patcher()
    try:
        patcher.method(StepCaller, "_real_or_fake", noting_agent)
        patcher.method(StepCaller, "_call", with_failures)
        yield
    finally:
        patcher.undo()


async def _fail_if_chosen(chosen: ChosenFaults, moment: str, agent: str, call: StepCall) -> None:
    outage = chosen.fire_at_step(MOMENTS[moment], agent, plain_name(call.name))
    if outage is None:
        return
    fault, remaining_ns = outage
    reason = f"injected by the fault `{describe_chosen(fault)}`"
    if fault.kind == f"{PREFIX}step-error":
        raise ConnectionError(reason)
    await asyncio.sleep(remaining_ns / SECOND)
    raise TimeoutError(reason)

"""Tells whether a running turn may be put away, and what it waits for.

It may if running it again loses nothing and repeats nothing that must happen once. So all of these must hold:

    * Each call that it awaits is a question, a call to an agent or ``ctx.sleep``, or a step that waits for these in turn.
    * Such a step may be repeated under any token. Another one would be in doubt afterwards.
    * No other step of it runs, and no task or thread does work of its own.
    * No timer of asyncio and no time limit of a step runs, since these would begin anew.
    * No adapter has asked that it stay awake.
    * It has come as far as its earlier runs, and none of the agent's messages is cancelled.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

import msgspec

from participant.agents.hosting.cancelling import MARK
from participant.runtime.execution.replay.run import run_of
from participant.snapshots.sleepers import without_bodies
from participant.state.encoding.json_schema import json_schema
from protocol.calls import CALL
from protocol.epochs.sleeping_turns import SleepingQuestion, SleepingTurn
from protocol.limits import SLEEPING_MESSAGES_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.agents.steps.nested import InnerContext
    from participant.agents.steps.rules import StepCall
    from participant.runtime.execution.steps.runner import StepRunner
    from participant.runtime.execution.turns.calls import CallRunner


def may_be_put_away(host: AgentHost) -> bool:
    """Whether an agent runs a turn, its kind asks for this, and it could sleep afterwards."""
    if host.turn is None or host.turn.stays_awake or not (host.on_demand and host.agent.__cleancut_sleeps__):
        return False
    # With a `capture` of its own, nothing keeps a handler's `finally` from changing the state after its turn.
    stays = host.whole is not None or host.beginning or host.letters or host.retries
    return not stays and len(host.mailbox) <= SLEEPING_MESSAGES_MAX


def progress_of(host: AgentHost) -> tuple[int, ...]:
    """It stays the same while an agent does nothing."""
    if host.turn is None or host.turn.context.run is None:
        return (host.turns,)
    orders = (run_of(each).order for each in _contexts(host.turn.context))
    return host.turns, host.turn.began, *(count for each in orders for count in (each.begun, len(each.calls)))


def waits_of(host: AgentHost, steps: StepRunner | None, calls: CallRunner) -> SleepingTurn | None:
    """What an agent's running turn waits for; None: it must go on running."""
    if host.turn is None or host.turn.context.run is None or not may_be_put_away(host):
        return None
    contexts = list(_contexts(host.turn.context))
    if any(MARK in each for each in host.journals.values()) or not all(_rests(each, calls) for each in contexts):
        return None
    if any(cast("InnerContext", inner).stays_awake for inner in contexts[1:]):
        return None
    inside = [cast("StepCall", run_of(each).step) for each in contexts[1:]]
    tokens = {token for each in contexts for token in run_of(each).calls.tokens}
    running = sorted(token for token in tokens if steps is not None and token in steps.running)
    if len(running) != len(inside) or not all(map(may_be_cut_off, inside)):
        return None
    waits, ends = calls.waits_of(host.id), calls.ends_of_calls(host.id)
    if ends is None or len(waits) != sum(of[0] == CALL for each in contexts for of in run_of(each).order.calls):
        return None
    if steps is not None and steps.questions.has_news(host, tokens):
        return None
    sleeps = [end for each in contexts for end in calls.ends_of_sleeps(each)]
    deadlines = [each.deadline for each in host.questions.values() if each.deadline is not None]
    questions = tuple(
        SleepingQuestion(
            token=each.token,
            question=each.question,
            asked_at=each.asked_at,
            schema=msgspec.json.encode(each.answer and json_schema(each.answer)),
            at=each.at,
            deadline=each.deadline,
        )
        for each in host.questions.values()
    )
    return SleepingTurn(
        messages=without_bodies(host),
        until=min((*ends, *sleeps, *deadlines), default=None),
        questions=questions,
        calls=tuple((each.since, each.request, each.target, each.name) for each in waits),
        sleeps=bool(sleeps),
        steps=tuple(running),
    )


def may_be_cut_off(step: StepCall) -> bool:
    """Whether a turn may be put away while it waits inside this step."""
    return step.harmless and step.timeout_ns is None


def _contexts(context: Context) -> Iterator[Context]:
    """That of a handler, and those of its steps that take steps."""
    yield context
    for inner in run_of(context).inner:
        yield from _contexts(inner)


def _rests(context: Context, calls: CallRunner) -> bool:
    run, steps = run_of(context), context.calls
    order = run.order
    if steps is None or order.trail is None or order.closed or not order.calls or run.cancellation is not None:
        return False
    if order.busy or order.timers or order.stalled or order.unplaced or order.at_rest or order.trail.ahead:
        return False
    if order.suspended:
        return False  # it waits for the end of a drain, which wakes no sleeping turn
    waiting = steps.waiting + len(run.inner) + len(calls.ends_of_sleeps(context))
    if waiting != sum(of[0] != CALL for of in order.calls):
        return False
    return order.rests() and not order.strands.work_outside(list(order.tasks))

"""Keeps an agent's state in agreement with what its failed turns have done outside. No I/O.

An account pays, and then fails to mail the receipt. The rollback restores its balance, but does not undo the payment.
Such a turn is *half done*: it has used the agent's state, and may have had a side effect. If either half is missing, a
later message may overtake it, with the same result as if that message had arrived first.

Rules:
    1. While a turn is half done, the agent's other messages wait (`Retries.is_frozen`).
    2. In a cycle of calls, the request that closes the cycle passes (`let_pass`), but only a turn that has done
       nothing (`participant.agents.deadlocks.withdrawal`).
    3. A turn that is given up is reported with its side effects (`report`).
    4. The default policy does not give it up (`lasting_policy`).

`participant.agents.rollbacks.undone_first` has the rule for turns that a rollback has undone.

Nothing is stored. The message is the first of its mailbox in epochs and in the log, and its next attempt decides again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from participant.agents.endings.overtaken import is_managed
from participant.agents.failures.policies import DEFAULT_RETRY, ENDLESS, FailurePolicy, Retry, Stop
from participant.agents.messaging.message_types import RESERVED_PREFIX
from participant.agents.messaging.messages import encode_envelope
from participant.agents.scheduling.timers import Change, is_occurrence, key_of
from participant.agents.steps.failed_steps import is_recorded_failure
from participant.agents.steps.side_effects import Effects, describe_effects, side_effects

if TYPE_CHECKING:
    from collections.abc import Mapping

    from participant.agents.hosting.host import AgentHost
    from participant.agents.hosting.turn import Turn
    from protocol.envelope import Envelope


class EffectsUnknown(Exception):
    """A message must not be given up before `knows_effects` holds."""


class Progress(NamedTuple):
    """How far a turn had come when it ended without a commit."""

    effects: Effects
    is_half_done: bool


def applies_to(host: AgentHost, message: Envelope) -> bool:
    """Whether these rules cover a message."""
    return bool(host.state.cells) and is_ordinary(host, message)


def is_ordinary(host: AgentHost, message: Envelope) -> bool:
    """False for hooks, chats, workflows and undo commands, which have rules of their own."""
    return not (message.type.startswith(RESERVED_PREFIX) or is_managed(host, message))


def knows_effects(host: AgentHost) -> bool:
    """False while the effect ledger is loading, and may show that the next message had acted before a crash."""
    message = host.mailbox[0][0]
    if host.steps is None or not applies_to(host, message):
        return True
    return host.steps.histories.earlier(host, message.turn_id) is not None


def effects_of(host: AgentHost, message: Envelope) -> Effects:
    """Return the side effects of a message that its agent's state may have to show."""
    return side_effects(host, message.turn_id) if applies_to(host, message) else {}


def has_used_state(turn: Turn) -> bool:
    """Whether this attempt depends on its agent's state. Ask before the state is rolled back."""
    state = turn.context.host.state
    # A timer's key is state too: another message could cancel the timer, and this turn could then set it again.
    # A schedule sets its own timers, and `occurrences_to_finish` protects its turn.
    return bool(state.was_read or state.touched or (key_of(turn.envelope) and not is_occurrence(turn.envelope)))


def occurrences_to_finish(host: AgentHost, handled: bytes, cancelled_keys: Mapping[str, bool]) -> list[Change]:
    """Return timers without a key for the failed messages of cancelled schedules, if they may have had a side effect.

    Dropping such a message would leave a payment out of the books. As a timer of the commit, it is in the turn log.
    """
    if may_be_overtaken(host) or host.steps is None or host.timer_keys is None:
        return []
    changes = []
    for message, _ in host.unhandled():
        is_cancelled = is_occurrence(message) and cancelled_keys.get(key_of(message)) and message.id != handled
        if not (is_cancelled and message.attempts):
            continue
        is_unknown = host.steps.histories.earlier(host, message.turn_id) is None
        if is_unknown or message.id in host.timer_keys.acted or effects_of(host, message):
            assert message.timer is not None, "it comes from a schedule"
            kept = replace(message, timer=replace(message.timer, key=""))
            changes.append((0, kept, encode_envelope(kept)))
    return changes


def progress_of(turn: Turn) -> Progress:
    """Assess a turn that is ending. Ask before the state is rolled back."""
    host = turn.context.host
    effects = effects_of(host, turn.envelope)
    if not effects:
        return Progress(effects, is_half_done=False)
    run = turn.context.run
    # An attempt that ends sooner than an earlier one cannot show what state that one has used.
    is_behind = run is None or run.sequencer.history is None or run.records.is_behind(run.sequencer.calls_started)
    was_half_done = turn.envelope.turn_id in host.retries.half_done
    return Progress(effects, has_used_state(turn) or is_behind or was_half_done)


def may_be_overtaken(host: AgentHost) -> bool:
    """Whether the program has declared that no later message depends on a failed one."""
    policy = host.agent.failure
    return isinstance(policy, Retry) and policy.overtake


def holds_agent(turn: Turn, progress: Progress) -> bool:
    """Whether all other messages must wait for this failed turn."""
    return progress.is_half_done and not may_be_overtaken(turn.context.host)


def never_gives_up(host: AgentHost) -> bool:
    """Whether only a person may give up this agent's half-done turns."""
    return host.agent.failure is DEFAULT_RETRY


def lasting_policy(turn: Turn, progress: Progress, error: BaseException) -> FailurePolicy | None:
    """Return the policy that replaces the default one for this failure, if any."""
    if not never_gives_up(turn.context.host):
        return None
    needs_person = is_recorded_failure(error)
    if progress.is_half_done:
        return Stop() if needs_person else ENDLESS
    # A handler may pay, mail and only then book the payment. It holds nothing, but must outlast an outage too.
    run = turn.context.run
    has_finished_effect = any(effect.is_finished for effect in progress.effects.values())
    if needs_person or run is None or not has_finished_effect:
        return None
    return ENDLESS if run.attempt.fatal_events(error, run.history) else None


def report(effects: Effects) -> str:
    """Return the sentence that accompanies a turn which is given up, or "" if it has done nothing."""
    return f"It had {describe_effects(effects)}, which the agent's state does not show" if effects else ""


def describe_hold(host: AgentHost) -> str:
    """Say which half-done turn holds an agent, and why. Return "" if none does."""
    message = host.retries.first_half_done(host.mailbox)
    if message is None:
        return ""
    effects = host.retries.half_done[message.turn_id]
    done = describe_effects(effects) if effects else "withdrawn its call"
    held = f"the agent is held by {message.type} from {message.source}, which has {done}"
    if host.parked is not None:
        return f"{held}. It waits for a decision on step {host.parked.step}"
    if host.stop_cause is not None:
        return f"{held}. It has stopped after {host.stop_cause.reason}"
    if host.failure is None:
        return held
    return f"{held}. It failed at attempt {host.failure.attempt}: {host.failure.reason}"


def may_be_passed(host: AgentHost) -> bool:
    """Whether a request may ever go ahead of the message at the head."""
    policy = host.agent.failure
    never_reorders = isinstance(policy, Retry) and policy.order == "agent" and isinstance(policy.then, Stop)
    return not (never_reorders or host.must_succeed or host.mailbox[0][0].commits)


def let_pass(host: AgentHost, request_id: bytes) -> bool:
    """Break a cycle of calls: move a request ahead of the failed turn at the head. Return whether it has moved."""
    if not may_be_passed(host):
        return False
    waiting = [message for message, _ in host.unhandled()][1:]
    position = next((index for index, message in enumerate(waiting) if message.id == request_id), None)
    if position is None:
        return False
    # The caller's earlier messages pass with it, so that they keep their order.
    caller = waiting[position].source
    passing = {message.id for message in waiting[: position + 1] if message.source == caller}
    deliveries = [host.mailbox.popleft(), *host.retries.release(passing), *host.mailbox]
    host.mailbox.clear()
    host.mailbox.extend(sorted(deliveries, key=lambda delivery: delivery[0].id not in passing))
    host.retries.has_reordered = True
    host.wait_until = 0
    return True

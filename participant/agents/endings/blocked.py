"""Describes the turn that blocks an agent, for an operator who may accept its code or end it. No I/O.

The description is the preview of both decisions, and its id is a digest of what the operator has seen. Nothing is
stored: the same turn under the same code has the same id after a restart.
"""

from __future__ import annotations

from collections import Counter
from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec
from blake3 import blake3

from participant.agents.replay.history import calls_in, failed_calls_in
from participant.agents.replay.variation import difference_id
from participant.agents.sagas.stored import compensated_in, stored_actions, told_apart
from participant.agents.steps.side_effects import Effect, Effects, has_acted, side_effects
from participant.effects.entries import Entry, Kind, State, plain_name, step_around
from protocol.calls import CALL, UNDO_PREFIX, decode_note
from protocol.control.alerts import one_line
from protocol.control.blocked_turns import BlockedTurn, Cause, SideEffect
from protocol.epochs.journal import OUTPUT, RECEIVE, REPLY, SEND
from protocol.limits import REASON_CHARS_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from participant.agents.hosting.host import AgentHost

_SHOWN_ANSWERS: Final = {msgspec.msgpack.encode(answer): f"the answer {answer}" for answer in (True, False)}
"""Any other answer may be a secret."""
_INPUT_CHARS_MAX: Final = 800
_EFFECTS_LISTED_MAX: Final = 50
_NAME_CHARS_MAX: Final = 160
"""With these limits, a description fits into one row of a response."""


def cause_of(host: AgentHost, cycle: str) -> tuple[Cause, str] | None:
    """Return why the first message does not finish, with the details. `cycle` is the agent's deadlock, if any."""
    if not host.mailbox or host.stored_snapshot is not None or host.lacks_code:
        return None
    journal = host.journals.get(host.mailbox[0][0].turn_id, {})
    if host.stopped:
        stop = host.stop_cause
        if stop is not None and stop.full:
            return None  # its next message has not failed
        return "stopped", "its handler failed" if stop is None else stop.reason
    if host.parked is not None:
        parked = host.parked
        return "parked", parked.reason.removeprefix(
            f"agent {host.id}: "
        ) if parked.varying else parked.why or parked.reason
    if host.hold_reason and (hold := host.version_hold) is not None:
        # A message that only waits for a rollout has no turn yet, and can be cancelled.
        has_begun = hold.stops_replay or (host.turn is None and bool(journal))
        return ("held", hold.mismatch.problem) if has_begun else None
    if cycle:
        return "deadlocked", cycle
    if host.turn is None and host.wait_until and host.failure is not None:
        return "waiting", f"it waits for its next attempt after {host.failure.reason}"
    notes = (decode_note(entry.result) for entry in journal.values() if entry.kind == CALL)
    targets = sorted({note.target for note in notes if note.answer is None})
    return ("waiting", f"it waits for a reply of {', '.join(targets)}") if targets else None


def edited_version(host: AgentHost) -> int:
    """Return the version of the code that an operator may accept for an agent's turn, or 0."""
    if host.parked is not None:
        return host.parked.code_version
    return host.version_hold.mismatch.edited_version if host.version_hold is not None and host.hold_reason else 0


def varying_request(host: AgentHost) -> str:
    """Return the name of the request for which accepting keeps the record, or "" if it accepts an edit."""
    if host.parked is not None:
        return host.parked.varying
    return "" if host.version_hold is None else host.version_hold.mismatch.varying


def _difference(host: AgentHost, cause: Cause) -> str:
    if cause == "parked" and host.parked is not None and host.parked.varying:
        return difference_id(host.id, host.parked.varying)
    if cause == "held" and host.version_hold is not None:
        return host.version_hold.mismatch.difference or difference_id(host.id, host.version_hold.mismatch.problem)
    return ""


def why_unendable(host: AgentHost) -> str:
    """Return why the first message must not be given up, or "" if it may."""
    if host.must_succeed or host.mailbox[0][0].type.startswith(UNDO_PREFIX):
        return "its turn is a hook, a migration or an undo, which the agent cannot do without; deploy corrected code"
    return ""


def effects_of(host: AgentHost, entries: Sequence[Entry]) -> Effects:
    """Return all that the first message's turn may have done outside. `entries` are its own in the effect ledger."""
    turn_id = host.mailbox[0][0].turn_id
    journal = host.journals.get(turn_id, {})
    effects = side_effects(host, turn_id)
    # Only the ledger has a step that one task was replaying when another one stopped the turn.
    for claim in entries:
        position = claim.kind.value, claim.name, claim.ordinal, claim.key
        if has_acted(claim) and position not in journal and not step_around(claim.name):
            effects.setdefault(position, Effect(plain_name(claim.name), claim.ended))
    repeatable = {call.position for call in calls_in(journal.values()) if call.traits.repeatable}
    for position, failure in failed_calls_in(journal.values()).items():
        if position[0] == Kind.STEP and failure.in_doubt and position not in repeatable:
            effects.setdefault(position, Effect(plain_name(position[1]), is_finished=False))
    if host.parked is not None and host.parked.awaits_outcome:
        in_doubt = Effect(plain_name(host.parked.step), is_finished=False)
        if in_doubt not in effects.values():
            effects[Kind.STEP, host.parked.step, -1, b""] = in_doubt
    for position in compensated_in(host, turn_id, journal.values(), effects):
        effects.pop(position, None)
    for position, call in told_apart(stored_actions(journal.values()), journal.values(), entries).items():
        if position in effects:
            effects[position] = effects[position]._replace(name=call)
    for entry in journal.values():
        is_child_start = (CALL, entry.name, 0, entry.key) in journal
        if entry.kind in {SEND, OUTPUT, REPLY} and not is_child_start:
            effects[entry.position] = Effect(f"the {entry.kind} of {entry.name} {entry.shown}", is_finished=True)
    return effects


def _describe_input(host: AgentHost, entries: Iterable[Entry]) -> str:
    """Name the answers and messages that a turn has got. One of them may be a refusal that accepted code ignores."""
    turn_id = host.mailbox[0][0].turn_id
    answers = {
        (entry.ordinal, entry.key): (entry.shown, bytes(entry.result))
        for entry in entries
        if entry.kind is Kind.QUESTION and entry.state is State.DONE
    }
    journal = host.journals.get(turn_id, {}).values()
    answers |= {
        (entry.ordinal, entry.key): (entry.shown, bytes(entry.result))
        for entry in journal
        if entry.kind == Kind.QUESTION and entry.state == State.DONE
    }
    names = [f"{_SHOWN_ANSWERS.get(answer, 'an answer')} to {question:.80}" for question, answer in answers.values()]
    if host.agent.__cleancut_context__.is_workflow:
        types = Counter(entry.name for entry in journal if entry.kind == RECEIVE and entry.state == State.DONE)
        types.update(message.type for message, _ in islice(host.mailbox, 1, None))
        names += [f"the message {name}" if count == 1 else f"{count} messages {name}" for name, count in types.items()]
    if not names:
        return ""
    return f". Accepted code may ignore what the turn has got: {one_line('; '.join(names), _INPUT_CHARS_MAX)}"


def describe_turn(host: AgentHost, cause: Cause, reason: str, entries: Sequence[Entry]) -> BlockedTurn:
    """Describe the turn of the first message. `entries` are its own in the effect ledger."""
    message = host.mailbox[0][0]
    effects = sorted(effects_of(host, entries).values(), key=lambda effect: effect.is_finished)
    version = edited_version(host)
    unread = _describe_input(host, entries) if version and not varying_request(host) else ""
    seen = host.id, message.turn_id, cause, reason, unread, version, sorted(effects)
    return BlockedTurn(
        id=blake3(msgspec.msgpack.encode(seen)).hexdigest(length=16),
        agent=host.id,
        task=message.origin,
        type=message.type,
        cause=cause,
        reason=one_line(reason, REASON_CHARS_MAX - len(unread)) + unread,
        can_accept=bool(version),
        effects=[
            SideEffect(one_line(effect.name, _NAME_CHARS_MAX), effect.is_finished)
            for effect in effects[:_EFFECTS_LISTED_MAX]
        ],
        effect_count=len(effects),
        difference=_difference(host, cause),
        keeps_record=bool(version and varying_request(host)),
    )

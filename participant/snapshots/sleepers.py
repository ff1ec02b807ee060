"""Agents that are asleep: all that a participant keeps of one is its record, which names chunks of a committed epoch. Pure.

A message or a timer gives such an agent a host at once. That host has the record as `AgentHost.stored`, collects
messages and runs no turn, until `load_stored` has given it the chunks. If the agent sleeps in a turn, that turn's mailbox and
journal are in these chunks. New messages come behind them, and answers stay in the mailbox until then.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from participant.agents.hosting.placeholder import NO_STATE, Unmade
from participant.effects.reach import added
from protocol.epochs.turn_index import turn_of
from protocol.errors import RecoveryError
from protocol.limits import SLEEPING_MESSAGES_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable

    from participant.agents.hosting.host import AgentHost
    from participant.snapshots.loading import SavedAgent
    from participant.state.encoding.serializers import PickleAllowed
    from protocol.envelope import Envelope
    from protocol.epochs.manifest import AgentSnapshot
    from protocol.epochs.sleeping_turns import SleepingTurn


def is_forgotten(record: AgentSnapshot) -> bool:
    """Whether only outputs are left of this agent. One that could not be made has no state either, but has messages."""
    return record.state_version == NO_STATE and not record.mailbox_count


def is_quiet(host: AgentHost) -> bool:
    """Whether nothing of an agent waits, except timers and a turn that is put away. All else stays where operators see it."""
    has_work = (host.mailbox or host.questions) and not _stays_away(host)
    waits = has_work or host.retries or host.outputs or host.letters or host.dead
    return not waits and not host.forgotten and host.stored is None


def _stays_away(host: AgentHost) -> bool:
    return host.away is not None and len(host.mailbox) <= (SLEEPING_MESSAGES_MAX if host.stored is None else 0)


def without_bodies(host: AgentHost) -> tuple[Envelope, ...]:
    """See `SleepingTurn.messages`."""
    return tuple(replace(message, body=b"", headers=()) for message, _ in host.mailbox)


def turn_at_cut(host: AgentHost, origin: int) -> SleepingTurn | None:
    """See `AgentSnapshot.waits`. `origin` is `AgentSnapshot.timers_at`."""
    if host.away is None or not _stays_away(host) or not all(message.version for message, _ in host.mailbox):
        return None
    return host.stored.waits if host.stored else replace(host.away, messages=without_bodies(host)).shifted(-origin)


def was_quiet(record: AgentSnapshot) -> bool:
    """As `is_quiet`, at a cut. The record must also tell when its first timer is due."""
    has_work = (record.mailbox_count or record.questions_count) and record.waits is None
    waits = has_work or record.outputs_count or record.letters_count or record.dead
    return not waits and record.state_version != NO_STATE and (not record.timers_count or record.timers_at is not None)


def first_timer(record: AgentSnapshot) -> int | None:
    """Driver time at which a sleeping agent has to wake; None: only for a message."""
    if record.timers_at is None:
        return None
    if record.waits is None:
        return record.timers_at + record.next_timer
    dues = record.waits.until, record.next_timer if record.timers_count else None
    return min((record.timers_at + due for due in dues if due is not None), default=None)


def with_ledgers(record: AgentSnapshot, ledgers: Iterable[str]) -> AgentSnapshot:
    """See `AgentHost.has_done`."""
    return replace(record, ledgers=tuple(sorted(added(dict.fromkeys(record.ledgers), ledgers))))


def bounded_ledgers(record: AgentSnapshot) -> AgentSnapshot:
    """The record with no more ledgers than an agent carries."""
    return with_ledgers(replace(record, ledgers=()), record.ledgers) if record.ledgers else record


def samples(records: Iterable[AgentSnapshot]) -> list[AgentSnapshot]:
    """One record of each kind, state version, and set of fields and schedules. Code that fits none of its like is found by loading these."""
    return list({form_of(each): each for each in records}.values())


def form_of(record: AgentSnapshot) -> tuple[object, ...]:
    """See `samples`."""
    return record.id.partition("/")[0], record.state_version, record.schedules, *[field.name for field in record.fields]


def waking(host: AgentHost, record: AgentSnapshot) -> AgentHost:
    """Let a new host stand for a sleeping agent."""
    host.stored = record
    host.away = host.slept_in = turn_of(record)
    host.descend(record.was or record.id)
    host.has_done(record.ledgers)
    return host


def load_stored(host: AgentHost, saved: SavedAgent, allowed: PickleAllowed | None, *, migrate: bool = True) -> None:
    """Give a waking agent what its record names. It keeps what has come meanwhile. `migrate` is as in `AgentHost.load`.

    Raises:
        RecoveryError: That does not fit its class. It is still waking then.
    """
    record = host.stored
    assert record is not None, "it wakes once"
    if isinstance(host.agent, Unmade):
        raise RecoveryError(host.agent.why)
    host.load(
        saved.fields,
        state_version=record.state_version,
        mailbox=[*saved.mailbox, *(data for _, data in host.mailbox)],
        questions=saved.questions,
        timers=saved.timers,
        journal=[*saved.journal, *host.frozen_journal(0)[0]],
        dead=host.dead,
        stop_cause=host.stop_cause,
        letters=host.letters.all(),
        replies=saved.replies,
        files=record.files,
        past=record.past,
        now=record.timers_at or 0,
        allowed=allowed,
        migrate=migrate,
    )
    for each in record.waits.questions if record.waits else ():
        question = host.questions[each.token]
        question.at, question.asked_at = question.at + each.at, each.asked_at
    host.stored = None
    host.touch()

"""Agents that are asleep: all that a participant keeps of one is its record, which names chunks of a committed epoch. Pure.

A message or a timer gives such an agent a host at once. That host has the record as `AgentHost.stored`, collects
messages and runs no turn, until `load_stored` has given it the chunks.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from participant.agents.unmade import NO_STATE, Unmade
from participant.effects.reach import added
from protocol.errors import RecoveryError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from participant.agents.host import AgentHost
    from participant.snapshots.loading import SavedAgent
    from participant.state.encoding.serializers import PickleAllowed
    from protocol.epochs.manifest import AgentSnapshot


def is_forgotten(record: AgentSnapshot) -> bool:
    """Whether only outputs are left of this agent. One that could not be made has no state either, but has messages."""
    return record.state_version == NO_STATE and not record.mailbox_count


def is_quiet(host: AgentHost) -> bool:
    """Whether nothing of an agent waits, except timers. What waits stays in memory, where operators see it."""
    waits = host.mailbox or host.retries or host.outputs or host.letters or host.questions or host.dead
    return not waits and not host.forgotten and host.stored is None


def was_quiet(record: AgentSnapshot) -> bool:
    """As `is_quiet`, at a cut. The record must also tell when its first timer is due."""
    waits = (
        record.mailbox_count or record.outputs_count or record.letters_count or record.questions_count or record.dead
    )
    return not waits and record.state_version != NO_STATE and (not record.timers_count or record.timers_at is not None)


def first_timer(record: AgentSnapshot) -> int | None:
    """Driver time at which a sleeping agent has to wake; None: only for a message."""
    return None if record.timers_at is None else record.timers_at + record.next_timer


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
        mailbox=[data for _, data in host.mailbox],
        timers=saved.timers,
        journal=[*saved.journal, *host.frozen_journal(0)[0]],
        dead=host.dead,
        stop_cause=host.stop_cause,
        letters=host.letters.all(),
        replies=saved.replies,
        past=record.past,
        now=record.timers_at or 0,
        allowed=allowed,
        migrate=migrate,
    )
    host.stored = None
    host.touch()

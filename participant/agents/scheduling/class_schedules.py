"""Keeps an agent's timers in sync with the schedules that its class declares. No I/O.

A *tick* is the internal timer of a recurring schedule.

Rules:
    * Timers change only in the turn of ``on_start`` or ``on_restored``, so logs and epochs record the change as usual.
    * An unchanged schedule is left alone, and a change never loses an occurrence that is already due.
    * Each tick carries a digest of its declaration (`Every.mark`). The agent's snapshot record lists these, so a
      sleeping agent can be checked without loading its state.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec
from blake3 import blake3

from participant.agents.scheduling.schedules import CANCEL_TIMER_TYPE, Every, next_time
from participant.agents.scheduling.timers import ticks
from protocol.envelope import BY_CLASS, Envelope, Schedule, Timer
from protocol.ids import MESSAGE_ID_BYTES

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from participant.agents.scheduling.timers import Change, TimerHost


def are_behind(marks: Iterable[str], declared: Mapping[str, Every]) -> bool:
    """Whether an agent with these `AgentSnapshot.schedules` has other schedules than its class."""
    return sorted(mark for mark in marks if mark.startswith(BY_CLASS)) != sorted(
        schedule.mark for schedule in declared.values()
    )


def is_behind(host: TimerHost) -> bool:
    """Whether a loaded agent's schedules differ from those of its class."""
    held = ticks(host)
    declared = host.agent.__cleancut_schedules__
    return bool(held or declared) and are_behind((timer.set_by for _, timer in held), declared)


def is_replaced(message: Envelope, declared: Mapping[str, Every]) -> bool:
    """Whether this is a tick that a class with these schedules would cancel before it fires."""
    if (timer := message.timer) is None or timer.schedule is None:
        return False
    return timer.set_by != declared[timer.key].mark if timer.key in declared else timer.set_by.startswith(BY_CLASS)


def changes(host: TimerHost, now: int) -> list[Change]:
    """The timer changes that bring an agent's schedules in line with its class."""
    declared: Mapping[str, Every] = host.agent.__cleancut_schedules__
    all_ticks = ticks(host)
    held = {timer.key: (tick, timer) for tick, timer in all_ticks}
    updates = [
        Envelope(_id(host, key, 0), host.id, host.id, CANCEL_TIMER_TYPE, 1, b"\xc0", timer=Timer(key, set_by=BY_CLASS))
        for key, (_, timer) in held.items()
        if timer.set_by.startswith(BY_CLASS) and key not in declared
    ]
    for key, wanted in declared.items():
        tick, old = held.get(key, (None, None))
        # There are two if somebody has retried the dead letter of a tick.
        if [timer.set_by for _, timer in all_ticks if timer.key == key] != [wanted.mark]:
            timer = Timer(key, first_time(wanted.schedule, old, now), wanted.schedule, set_by=wanted.mark)
            # Keep the id: a rollback may have undone this occurrence's turn, and its step ids derive from it.
            identity = tick.id if tick and old and old.at == timer.at else _id(host, key, timer.at)
            updates.append(Envelope(identity, host.id, host.id, *wanted.content, timer=timer))
    return [(0, update, msgspec.msgpack.encode(update)) for update in updates]


def first_time(schedule: Schedule, old: Timer | None, now: int) -> int:
    """The first due time of a schedule that replaces `old`. If `old` is overdue, the new one counts from then."""
    if old is not None and (old.schedule == schedule or (old.at <= now and isinstance(schedule[0], int))):
        return old.at
    since = now if old is None else min(now, old.at - 1)
    return next_time(schedule, since, since)


def _id(host: TimerHost, key: str, at: int) -> bytes:
    """A message id outside the turn's own sequence, so that the ids of its sends do not depend on the schedules."""
    return blake3(msgspec.msgpack.encode(("cleancut schedule", host.lineage, key, at))).digest(length=MESSAGE_ID_BYTES)

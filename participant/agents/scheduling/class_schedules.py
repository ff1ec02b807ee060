"""How an agent's timers follow the schedules that its class declares. Pure.

Rules:
    * Timers change only in a turn: that of ``on_start`` or ``on_restored``. So logs and epochs have the change like any other.
    * A schedule that has not changed is left alone, and a time that has come is not lost to a change.
    * The timer of a schedule has its `Every.mark`. An agent's record lists these, so a sleeping agent is judged without its state.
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

    from participant.agents.hosting.host import AgentHost
    from participant.agents.scheduling.timers import Change


def are_behind(marks: Iterable[str], declared: Mapping[str, Every]) -> bool:
    """Whether an agent with these `AgentSnapshot.schedules` has other schedules than its class."""
    return sorted(mark for mark in marks if mark.startswith(BY_CLASS)) != sorted(
        each.mark for each in declared.values()
    )


def is_behind(host: AgentHost) -> bool:
    """The same for an agent that has its state."""
    held, declared = ticks(host), host.agent.__cleancut_schedules__
    return bool(held or declared) and are_behind((timer.set_by for _, timer in held), declared)


def is_replaced(message: Envelope, declared: Mapping[str, Every]) -> bool:
    """Whether this is a tick that a class with these schedules ends before it comes."""
    if (timer := message.timer) is None or timer.schedule is None:
        return False
    return timer.set_by != declared[timer.key].mark if timer.key in declared else timer.set_by.startswith(BY_CLASS)


def changes(host: AgentHost, now: int) -> list[Change]:
    """What a turn has to do to an agent's timers, so that they are those of its class."""
    declared: Mapping[str, Every] = host.agent.__cleancut_schedules__
    all_ = ticks(host)
    held = {timer.key: (tick, timer) for tick, timer in all_}
    found = [
        Envelope(_id(host, key, 0), host.id, host.id, CANCEL_TIMER_TYPE, 1, b"\xc0", timer=Timer(key, set_by=BY_CLASS))
        for key, (_, timer) in held.items()
        if timer.set_by.startswith(BY_CLASS) and key not in declared
    ]
    for key, wanted in declared.items():
        tick, old = held.get(key, (None, None))
        # There are two if somebody has retried the dead letter of a tick.
        if [timer.set_by for _, timer in all_ if timer.key == key] != [wanted.mark]:
            timer = Timer(key, first_time(wanted.schedule, old, now), wanted.schedule, set_by=wanted.mark)
            # A rollback may have undone the turn of this time, whose steps are known by the id.
            identity = tick.id if tick and old and old.at == timer.at else _id(host, key, timer.at)
            found.append(Envelope(identity, host.id, host.id, *wanted.content, timer=timer))
    return [(0, each, msgspec.msgpack.encode(each)) for each in found]


def first_time(schedule: Schedule, old: Timer | None, now: int) -> int:
    """When a schedule begins that takes the place of `old`. If that is overdue, so is the new one for its times since then."""
    if old is not None and (old.schedule == schedule or (old.at <= now and isinstance(schedule[0], int))):
        return old.at
    since = now if old is None else min(now, old.at - 1)
    return next_time(schedule, since, since)


def _id(host: AgentHost, key: str, at: int) -> bytes:
    """Not one of the turn's own ids: those of what its code sends must not depend on the schedules."""
    return blake3(msgspec.msgpack.encode(("cleancut schedule", host.lineage, key, at))).digest(length=MESSAGE_ID_BYTES)

"""The timers of one agent: set, fired, replaced and cancelled. Pure.

A running participant and a replay of its log call the same functions, so both come to the same state.

Rules:
    * What a timer has beside its delay is in its message (`Envelope.timer`). So mailboxes, cuts and logs keep it.
    * A turn lists its changes, and its commit makes them in order. After one with a key, no turn begins for an earlier
      timer with that key, whether that is still to fire, in the mailbox, or waiting for its next attempt.
    * A schedule is a timer whose turn is ours (`tick`). That sets two timers: the agent's message, and the next tick.
      So the schedule goes on whatever becomes of the message.
    * A change that a class makes ends only ticks. The message of a time that has come may be in the middle of its steps.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from typing import TYPE_CHECKING, TypeAlias, cast

from participant.agents.failures.retries import Fired
from participant.agents.scheduling.schedules import CANCEL_TIMER_TYPE, next_time, this_time
from protocol.envelope import BY_CLASS, Envelope, Timer
from protocol.headers import without_trace

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Mapping

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost

Pending: TypeAlias = tuple[int, int, Envelope, bytes]
"""Due instant, order of setting, message, encoded message."""
Change: TypeAlias = tuple[int, Envelope, bytes]
"""Delay in nanoseconds, message, encoded message."""


class Keys:
    """Finds an agent's timers by their keys, without a look at all timers or at the whole mailbox."""

    __slots__ = ("fired", "pending")

    def __init__(self) -> None:
        self.pending: dict[str, list[Pending]] = {}
        self.fired: dict[str, set[bytes]] = {}
        """Ids of the messages that may still wait."""


def key_of(message: Envelope) -> str:
    """The key of the timer that this message comes from, or an empty text."""
    return "" if message.timer is None else message.timer.key


def is_tick(message: Envelope) -> bool:
    """Whether this is a schedule's own timer."""
    return message.timer is not None and message.timer.schedule is not None


def ticks(host: AgentHost) -> list[tuple[Envelope, Timer]]:
    """An agent's schedules, whether they are due or not."""
    if host.timer_keys is None:
        return []
    messages = (*(each[2] for each in host.timers), *(each[0] for each in host.unhandled()))
    return [(each, each.timer) for each in messages if each.timer is not None and is_tick(each)]


def add(host: AgentHost, timer: Pending) -> None:
    """Add a timer. It replaces none."""
    insort(host.timers, timer)
    if key := key_of(timer[2]):
        _keys(host).pending.setdefault(key, []).append(timer)


def remove(host: AgentHost, timer: Pending) -> None:
    """Remove a timer that has not fired."""
    del host.timers[bisect_left(host.timers, timer[:2])]
    _unlist(host, timer)


def fire(host: AgentHost, now: int) -> int:
    """Move the messages of due timers into the mailbox. Returns how many there were."""
    if host.timer_keys is not None and not host.mailbox and not host.retries:
        host.timer_keys.fired.clear()  # such as those that have become dead letters
    due = host.timers[: bisect_left(host.timers, (now + 1,))]
    del host.timers[: len(due)]
    for timer in due:
        host.mailbox.append(Fired(*timer[2:]))
        _unlist(host, timer)
        note_fired(host, timer[2])
    return len(due)


def note_fired(host: AgentHost, message: Envelope) -> None:
    """A message comes into the mailbox that may be a timer's."""
    if key := key_of(message):
        _keys(host).fired.setdefault(key, set()).add(message.id)


def replaced(changes: Iterable[Change]) -> tuple[dict[str, bool], list[Change]]:
    """The keys whose earlier timers a turn ends (False: only their ticks), and those of its own timers that are left at its end."""
    keys: dict[str, bool] = {}
    left: list[Change] = []
    for change in reversed(list(changes)):
        timer = change[1].timer
        if change[1].type != CANCEL_TIMER_TYPE and (timer is None or timer.key not in keys):
            left.append(change)
        if timer is not None and timer.key and not timer.of_tick:
            keys[timer.key] = keys.get(timer.key) or not timer.set_by.startswith(BY_CLASS)
    return keys, left[::-1]


def cancel(host: AgentHost, keys: Mapping[str, bool], handled: bytes) -> int:
    """End the timers with these keys, except the message with the id `handled`. Returns the bytes that left the mailbox."""
    known = host.timer_keys
    if known is None:
        return 0
    fired: set[bytes] = set()
    for key, all_ in keys.items():
        for timer in list(known.pending.get(key, ())):
            if all_ or is_tick(timer[2]):
                remove(host, timer)
        fired |= known.fired.pop(key, set()) if all_ else {tick.id for tick, timer in ticks(host) if timer.key == key}
    fired.discard(handled)
    return _drop(host, fired, handled) if fired else 0


def commit(host: AgentHost, context: Context, now: int) -> tuple[list[Change], int]:
    """Make the changes of a turn. Returns them with their delays from `now`, and the bytes that left the mailbox."""
    changes = [
        (max(0, message.timer.at - context.wall()) if message.timer and message.timer.at else delay, message, data)
        for delay, message, data in context.timers
    ]
    keys, left = replaced(changes)
    freed = cancel(host, keys, context.message_id)
    for delay, message, data in left:
        host.set_timer(now + delay, message, data)
    return changes, freed


def tick(_agent: object, context: Context, _message: None) -> None:
    """The handler of a schedule's own timer. Of the times that were missed, this is the only one that comes."""
    due = cast("AgentHost", context.host).mailbox[0][0]
    timer = due.timer
    assert timer is not None, "only a timer has a schedule"
    assert timer.schedule is not None, "the host has looked"
    now = context.wall()
    at = this_time(timer.schedule, timer.at, now)
    following = next_time(timer.schedule, at, now)
    content = due.type, due.version, due.body
    context.carried = without_trace(due.headers)  # see `Envelope.origin`
    context.set_timer(0, content, Timer(timer.key, at, of_tick=True))
    context.set_timer(0, content, Timer(timer.key, following, timer.schedule, of_tick=True, set_by=timer.set_by))


def _keys(host: AgentHost) -> Keys:
    if host.timer_keys is None:
        host.timer_keys = Keys()
    return host.timer_keys


def _unlist(host: AgentHost, timer: Pending) -> None:
    if key := key_of(timer[2]):
        pending = _keys(host).pending
        pending[key].remove(timer)
        if not pending[key]:
            del pending[key]


def _drop(host: AgentHost, messages: Container[bytes], handled: bytes) -> int:
    """Take messages out of the mailbox and the retries, with what their failed attempts have left."""
    mailbox = host.mailbox
    # After `Context.commit`, the message of the turn stays the first.
    head = [mailbox.popleft()] if mailbox and mailbox[0][0].id == handled else []
    waiting = [*head, *host.retries.give_back(messages), *mailbox]
    mailbox.clear()
    freed = 0
    for each in waiting:
        if each[0].id not in messages:
            mailbox.append(each)
            continue
        freed += len(each[1])
        host.forget_journal(each[0].turn_id)
        if host.undone is not None:
            host.undone.turn_over(each[0].turn_id)
    return freed

"""After a rollback, lets the turns that had acted run before an agent has a new side effect. No I/O.

An account with 100 has paid one withdrawal of 100, and rejected a second. A rollback restores the balance, and now the
second withdrawal arrives first. If it paid, the first would be rejected, and no state would show its payment.

Rules:
    * A turn that has used the state, and wants its first side effect, is *set aside* while its agent has undone side
      effects that another turn may still reach. A step that gets an undone result, as in a join, is not new.
    * Each sender's messages keep their order, so a turn does not wait for one that is queued behind it.
    * The other turn may never come, as after a restore that drops input. So an agent waits once, for `WAIT_NS`. After
      `WINDOW_NS` it waits only for a message or a timer that it already has.
    * The first turn that acts ahead of an undone side effect all the same is reported.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.agents.failures import half_done
from participant.agents.failures.retries import holds_sender
from participant.agents.failures.side_effects import has_acted
from participant.agents.replay.history import decode_page
from participant.agents.scheduling import timers
from participant.agents.steps.rules import PLAIN, Parking
from participant.effects.entries import Kind, step_around

if TYPE_CHECKING:
    from collections.abc import Iterable

    from participant.agents.failures.retries import Message
    from participant.agents.hosting.host import AgentHost
    from participant.agents.hosting.turn import Turn
    from participant.effects.entries import Entry
    from participant.effects.undone import UndoneEffects

WAIT_NS: Final = 10_000_000_000
"""Replayed turns take their recorded results, so they need far less."""
WINDOW_NS: Final = 60_000_000_000
SET_ASIDE: Final = "it waits until the side effects that a rollback has undone are replayed"


class SetAside(Parking):
    """Ends an attempt before its first side effect. Like any `Parking`, it holds even if the handler catches it."""

    def __init__(self, agent: str, until: int) -> None:
        super().__init__(agent, "", "", b"", PLAIN, SET_ASIDE)
        self.until = until


class UndoneWork:
    """The side effects of one agent that a rollback has undone.

    `entries` are those of its undone turns. `age` is the time since the rollback, if they are loaded again later.
    """

    def __init__(self, undone: UndoneEffects, entries: Iterable[Entry], now: int, age: int = 0) -> None:
        self.undone = undone
        self.loaded_at = now
        self.since = now - age
        self._deadline: int | None = None
        self._steps: dict[str, Entry] = {}
        self._is_reported = False
        self._callers: dict[bytes, str] = {}
        """For each turn that has made calls, an agent that may have acted for it."""
        by_id = {entry.token: entry for entry in entries}
        for entry in by_id.values():
            if has_acted(entry):
                # A replay does not reach the steps inside a finished one, so the outermost step stands for them.
                outermost = entry
                while (outer := by_id.get(step_around(outermost.name))) is not None:
                    outermost = outer
                self._steps[outermost.token] = outermost
            elif entry.kind is Kind.REPLAY_HISTORY and entry.result:
                for _, request in decode_page(entry.result).requests:
                    self._callers.setdefault(entry.message_id, request.target)

    def _open_effects(self) -> dict[bytes, str]:
        """Name a side effect of each turn that has acted, and has neither reached that again nor ended."""
        names = {turn: f"a call of {target}" for turn, target in self._callers.items()}
        for step in filter(self.undone.is_unassigned, self._steps.values()):
            names.setdefault(_owner(step), step.name)
        return {turn: name for turn, name in names.items() if self.undone.may_run_again(turn)}

    def _awaited_turns(self) -> set[bytes]:
        return set(self._open_effects())

    def overtaken_by(self, turn: Turn) -> list[str]:
        """Name the undone side effects ahead of which a turn is about to act. They are returned only once."""
        if self._is_reported or not _may_be_set_aside(turn):
            return []
        effects = self._open_effects()
        if turn.envelope.turn_id in effects or half_done.effects_of(turn.context.host, turn.envelope):
            return []
        self._is_reported = True
        return sorted(set(effects.values()))

    def deadline_for(self, turn: Turn, now: int) -> int | None:
        """Return until when a turn that wants a new side effect is set aside. None: it continues."""
        host = turn.context.host
        has_waited = self._deadline is not None and now >= self._deadline
        if has_waited or not _may_be_set_aside(turn):
            return None
        awaited = self._awaited_turns()
        has_own_effects = turn.envelope.turn_id in awaited or half_done.effects_of(host, turn.envelope)
        if has_own_effects or awaited <= _followers(host, host.mailbox[0]):
            return None
        if self._deadline is None:
            is_hopeless = now >= self.since + WINDOW_NS and awaited.isdisjoint(_pending_turns(host))
            self._deadline = now if is_hopeless else now + WAIT_NS
        return self._deadline if now < self._deadline else None

    def review(self, host: AgentHost, now: int) -> None:
        """After a turn has ended or was set aside, release the turns that have nothing left to wait for."""
        set_aside = [held.messages[0] for held in host.retries.held.values() if held.failure.reason == SET_ASIDE]
        if not set_aside:
            return
        awaited = self._awaited_turns()
        host.retries.end_backoff_of({first[0].id for first in set_aside if awaited <= _followers(host, first)})
        # These timers have fired already. The rollback has only given them their remaining time again.
        for timer in [timer for timer in host.timers if timer[2].id in awaited]:
            timers.remove(host, timer)
            host.set_timer(now, timer[2], timer[3])

    def unreached(self, host: AgentHost | None) -> list[Entry]:
        """The side effects that no turn has reached again or is about to, oldest first. A sleeper has no `host`."""
        # An unfinished step counts too: it may have paid, and no turn is left to find out.
        left = [entry for entry in self._steps.values() if self.undone.is_unassigned(entry)]
        pending = _pending_turns(host) if left and host is not None else set()
        return sorted((entry for entry in left if _owner(entry) not in pending), key=lambda entry: entry.claimed_at)


def _may_be_set_aside(turn: Turn) -> bool:
    host = turn.context.host
    if not half_done.applies_to(host, turn.envelope) or half_done.may_be_overtaken(host):
        return False
    must_stay_first = host.must_succeed or turn.envelope.commits or host.retries.first_half_done(host.mailbox)
    return half_done.has_used_state(turn) and not (must_stay_first or turn.context.cancelled)


def _followers(host: AgentHost, message: Message) -> set[bytes]:
    if not holds_sender(message):
        return set()
    return {other.turn_id for other, _ in host.unhandled() if other.source == message[0].source}


def _owner(entry: Entry) -> bytes:
    return entry.assignments[-1].message_id


def _pending_turns(host: AgentHost) -> set[bytes]:
    return {*(message.turn_id for message, _ in host.unhandled()), *(timer[2].id for timer in host.timers)}

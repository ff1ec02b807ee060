"""Detects poison messages, which crash the process each time they are handled.

Every open turn has a *mark* in a slot of a file. Marks that survive a crash make their messages *suspects*, whose turns
the next process watches. After repeated crashes suspects run one at a time, and the *guilty* one is not handled again.
A graceful shutdown leaves no marks. `participant.agents.failures.deaths` has the rules.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING

import msgspec
from blake3 import blake3

from participant.agents.failures.deaths import NOT_COUNTED, UNKNOWN, Cause, CrashMark, State, after_death
from participant.agents.failures.isolation import Isolation
from participant.agents.messaging.messages import RESERVED_PREFIX
from participant.runtime.execution.steps.inner import only_waits
from participant.runtime.persistence.disk.marks import Marks, Slot
from participant.runtime.shared.user_code.cause_of_death import CauseOfDeath
from participant.runtime.shared.user_code.watch import Watch
from protocol.ids import MESSAGE_ID_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from participant.agents.hosting.host import AgentHost
    from participant.runtime.execution.scheduling.shared_marks import SharedMarks
    from protocol.envelope import Envelope

log = logging.getLogger("cleancut.participant.turns")


class Suspect(msgspec.Struct):
    """A message whose turn is watched."""

    mark: CrashMark
    slot: Slot
    watch: Watch | None = None

    @property
    def is_poison(self) -> bool:
        """Whether it must not be handled again."""
        return self.mark.state == State.GUILTY


class Suspects:
    """The marks and suspects of one process. Create this only after the process has taken over the folder.

    Args:
        folder: The participant's own folder.
        now: Driver time, nanoseconds.
    """

    def __init__(self, folder: Path, now: int) -> None:
        marks = Marks(folder)
        cause = CauseOfDeath(folder)
        self._begin(marks, cause)
        for mark in after_death(marks.left, cause.previous):
            self._add(mark)
        self._isolate(cause.previous, now)
        if self._suspects:
            cause.prepare()

    def _begin(self, marks: Marks | SharedMarks, cause: CauseOfDeath | None = None) -> None:
        self._marks = marks
        self._cause = cause
        self._current = self._marks.take()
        """The slot of the turn that the scheduler is running inline."""
        self._open: dict[Slot, None] = {}
        """The slots of asynchronous turns that are not suspects."""
        self._suspects: dict[bytes, Suspect] = {}
        self._isolation = Isolation((), UNKNOWN, 0)
        self._newest: Suspect | None = None
        """The running suspect that started last."""
        self._retired: dict[Slot, set[int]] = {}
        """Marks of guilty messages, each with the epochs that have its dead letter. Until one commits, a restart may
        bring the message back."""

    def _isolate(self, cause: Cause, now: int) -> None:
        self._isolation = Isolation([suspect.mark for suspect in self._suspects.values()], cause, now)
        if self._isolation.active:
            log.warning(
                "the process has died repeatedly. The %d messages that were running now start one at a time, "
                "to find out whether one of them is the cause",
                len(self._suspects),
            )

    def begins(self, message: Envelope, now: int) -> Suspect | None:
        """Return the suspect for a starting turn. If there is none, mark the turn as open until `clear_current`."""
        del now
        key = key_of(message) if message.source == message.target else message.id
        if self._suspects:
            suspect = self._suspects.get(key)
            if suspect is not None:
                self._current.clear()
                return suspect
        self._current.opened(key)
        return None

    def clear_current(self) -> None:
        """Clear the inline turn's mark at the end of a scheduler slice."""
        self._current.clear()

    def awaits(self, message: Envelope) -> Callable[[], None]:
        """Mark a turn that continues in a task, until the returned function is called."""
        slot = self._marks.take()
        slot.opened(key_of(message))
        self._open[slot] = None
        return partial(self._closed, slot)

    def _closed(self, slot: Slot) -> None:
        if slot in self._open:
            del self._open[slot]
            self._marks.give_back(slot)

    def watch(self, suspect: Suspect, host: AgentHost, now: int) -> Watch | None:
        """Start watching a suspect's turn. Return None if it must wait for another suspect."""
        if not self._isolation.try_start(suspect.mark.message, now):
            return None
        if suspect.watch is not None:
            suspect.watch.end()
        message = host.mailbox[0][0]

        def report(running: bool) -> None:  # noqa: FBT001 - a callback
            suspect.slot.set_steps(_progress(host, message))
            if not running:
                self._stopped(suspect, State.WAITS)
            else:
                suspect.slot.set_state(State.RUNS_NEWEST if suspect is self._newest else State.RUNS)

        if self._newest is not None:
            self._newest.slot.set_state(State.RUNS)
        self._newest = suspect
        suspect.watch = Watch(report, lambda: _only_waits(host))
        return suspect.watch

    def _stopped(self, suspect: Suspect, state: State) -> None:
        suspect.slot.set_state(state)
        self._isolation.release(suspect.mark.message)
        if suspect is self._newest:
            self._newest = None

    def turn_over(self, suspect: Suspect, *, committed: bool) -> None:
        """End a watched turn. A failed message stays a suspect, since its next attempt may get further."""
        if committed:
            if self._remove(suspect):
                self._marks.give_back(suspect.slot)
        elif self._suspects.get(suspect.mark.message) is suspect and suspect.watch is not None:
            suspect.watch.end()
            self._stopped(suspect, State.NOT_BEGUN)

    def retire(self, suspect: Suspect) -> None:
        """Retire a guilty message that was dead-lettered or stopped its agent. A manual retry will run it."""
        if self._remove(suspect):
            self._retired[suspect.slot] = set()

    def ended_by(self, message: Envelope) -> None:
        """This message's turn has raised something that ends the participant. That counts as a death."""
        suspect = self._suspects.get(key := key_of(message)) or self._add(CrashMark(key, State.NOT_BEGUN))
        self._remove(suspect)
        suspect.slot.set_state(State.ENDS)

    def cut(self, epoch: int) -> None:
        """Record that this epoch contains all dead letters so far."""
        for epochs in self._retired.values():
            epochs.add(epoch)

    def committed(self, epoch: int) -> None:
        """Release the marks of this epoch's dead letters, which no restart can bring back."""
        for slot in [slot for slot, epochs in self._retired.items() if epoch in epochs]:
            del self._retired[slot]
            self._marks.give_back(slot)

    def stop(self) -> None:
        """Clear the marks of open turns for a graceful shutdown."""
        self._current.clear()
        for slot in list(self._open):
            self._closed(slot)
        for suspect in list(self._suspects.values()):
            if not suspect.is_poison:
                self.turn_over(suspect, committed=True)
        self._marks.close()
        if self._cause is not None:
            self._cause.close()

    def _add(self, mark: CrashMark) -> Suspect:
        suspect = self._suspects[mark.message] = Suspect(mark, self._marks.take())
        suspect.slot.write(mark)
        return suspect

    def _remove(self, suspect: Suspect) -> bool:
        """Remove a suspect. Return False if it was already removed."""
        key = suspect.mark.message
        if self._suspects.get(key) is not suspect:
            return False
        del self._suspects[key]
        self._isolation.clear(key)
        if suspect is self._newest:
            self._newest = None
        if not self._suspects and self._cause is not None:
            self._cause.close()
        if suspect.watch is not None:
            suspect.watch.end()
        return True


def _progress(host: AgentHost, message: Envelope) -> int:
    """Measure a message's progress: its commit count if it has committed, otherwise its journal length."""
    turn = host.turn
    commits = message.commits if turn is None else turn.envelope.commits
    return commits % NOT_COUNTED if commits else min(len(host.journals.get(message.id, ())), NOT_COUNTED - 1)


def _only_waits(host: AgentHost) -> bool:
    """Whether an agent's turn is in questions, calls or ``ctx.sleep``, and has no running step."""
    turn = host.turn
    return turn is not None and turn.context.run is not None and only_waits(turn.context)


def key_of(message: Envelope) -> bytes:
    """Return a message key that is stable across processes, unlike the ids for `on_start` and `on_restored`."""
    if not message.type.startswith(RESERVED_PREFIX):
        return message.id
    return blake3(f"{message.type}\0{message.target}".encode()).digest(length=MESSAGE_ID_BYTES)

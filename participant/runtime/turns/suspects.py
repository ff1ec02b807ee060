"""Marks the turns that are open, and keeps the messages that were open when earlier processes died.

`participant.agents.failures.deaths` has the rules. A process that ends in order leaves no marks.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from blake3 import blake3

from participant.agents.failures.deaths import DEATHS_MAX, NOT_COUNTED, Mark, State, after_death
from participant.agents.messages import RESERVED_PREFIX
from participant.runtime.disk.marks import Marks, Slot
from participant.runtime.replay.run import run_of
from participant.runtime.user_code.cause_of_death import CauseOfDeath
from participant.runtime.user_code.watch import Watch
from protocol.ids import MESSAGE_ID_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from participant.agents.host import AgentHost
    from participant.runtime.turns.shared_marks import SharedMarks
    from protocol.envelope import Envelope

log = logging.getLogger("cleancut.participant.turns")

ALONE_NS: Final = 10_000_000_000
"""A message that one more death would make guilty gets so long before the next such message begins. Otherwise two that ran
side by side could never be told apart. The time doubles with each further death."""
WATCH_ALL_NS: Final = 600_000_000_000
"""While there is such a message, all turns are watched, so that those that only wait do not share its blame. This is the
longest time for that, since watching is slow."""


class Suspect(msgspec.Struct):
    """A message whose turn is watched."""

    mark: Mark
    slot: Slot
    watch: Watch | None = None

    @property
    def guilty(self) -> bool:
        """Whether it must not be handled again."""
        return self.mark.state == State.GUILTY


class Suspects:
    """The marks of one process. Make this once the folder is its own.

    Args:
        folder: The participant's own folder.
        now: Driver time, nanoseconds.
    """

    apart_after = DEATHS_MAX - 1
    """Messages with so many deaths are on trial."""

    def __init__(self, folder: Path, now: int) -> None:
        marks, cause = Marks(folder), CauseOfDeath(folder)
        self._begin(marks, cause)
        self._watch_all_until = now + WATCH_ALL_NS
        for mark in after_death(marks.left, killed=cause.killed):
            self._add(mark)
        if self._on_trial:
            cause.prepare()

    def _begin(self, marks: Marks | SharedMarks, cause: CauseOfDeath | None = None) -> None:
        self._marks, self._cause = marks, cause
        self._current = self._marks.take()
        """Of the turn that the scheduler runs at this moment."""
        self._open: dict[Slot, None] = {}
        """Of turns that await, and are not watched."""
        self._suspects: dict[bytes, Suspect] = {}
        self._on_trial: set[bytes] = set()
        """Those among them that one more death may make guilty."""
        self._alone: tuple[bytes, int] = b"", 0
        """The one of these that has begun last, and until when."""
        self._put_aside: dict[Slot, set[int]] = {}
        """Marks of guilty messages, each with the epochs that have its dead letter. Until one commits, a restart may
        bring the message back."""

    def begins(self, message: Envelope, now: int) -> Suspect | None:
        """A turn is about to begin. Returns None if it needs no watch; it is then marked until `rest`."""
        key = key_of(message) if message.source == message.target else message.id
        if self._suspects:
            suspect = self._suspects.get(key)
            if suspect is None and self._watches_all(now):
                suspect = self._add(Mark(key, State.NOT_BEGUN))
            if suspect is not None:
                self._current.clear()
                return suspect
        self._current.opened(key)
        return None

    def _watches_all(self, now: int) -> bool:
        return bool(self._on_trial) and now < self._watch_all_until

    def rest(self) -> None:
        """The scheduler runs no turn now."""
        self._current.clear()

    def awaits(self, message: Envelope) -> Callable[[], None]:
        """Mark a turn that goes on in a task, until the returned function is called."""
        slot = self._marks.take()
        slot.opened(key_of(message))
        self._open[slot] = None
        return partial(self._closed, slot)

    def _closed(self, slot: Slot) -> None:
        if slot in self._open:
            del self._open[slot]
            self._marks.give_back(slot)

    def watch(self, suspect: Suspect, host: AgentHost, now: int) -> Watch | None:
        """The watch under which a suspect's turn runs. None: it has to wait for another suspect."""
        message, (key, _, deaths, *_) = host.mailbox[0][0], suspect.mark
        other, until = self._alone
        if key in self._on_trial and key != other:
            if other in self._on_trial and now < until:
                return None
            self._alone = key, now + (ALONE_NS << min(deaths - self.apart_after, 10))
            log.warning(
                "agent %s: the process has died %d times while message %s of type %a was handled. If it crashes "
                "while that turn's code runs, the message is put aside",
                host.id, deaths, message.id.hex(), message.type,
            )  # fmt: skip
        if suspect.watch is not None:
            suspect.watch.end()
        suspect.watch = Watch(
            suspect.slot,
            partial(_progress, host, message),
            partial(_only_waits, host),
        )
        return suspect.watch

    def turn_over(self, suspect: Suspect, *, committed: bool) -> None:
        """A watched turn has ended. After a failure the message stays a suspect, since its next attempt may go further."""
        if (committed or not suspect.mark.deaths) and self._remove(suspect):
            self._marks.give_back(suspect.slot)

    def put_aside(self, suspect: Suspect) -> None:
        """A guilty message is a dead letter now, or has stopped its agent. If somebody retries it, it runs."""
        if self._remove(suspect):
            self._put_aside[suspect.slot] = set()

    def ended_by(self, message: Envelope) -> None:
        """This message's turn has raised something that ends the participant. That counts as a death."""
        suspect = self._suspects.get(key := key_of(message)) or self._add(Mark(key, State.NOT_BEGUN))
        self._remove(suspect)
        suspect.slot.set_state(State.ENDS)

    def cut(self, epoch: int) -> None:
        """This epoch has all dead letters so far."""
        for epochs in self._put_aside.values():
            epochs.add(epoch)

    def committed(self, epoch: int) -> None:
        """No restart brings back a message that is a dead letter in this epoch."""
        for slot in [slot for slot, epochs in self._put_aside.items() if epoch in epochs]:
            del self._put_aside[slot]
            self._marks.give_back(slot)

    def stop(self) -> None:
        """This is no death, so open turns leave no marks."""
        self._current.clear()
        for slot in list(self._open):
            self._closed(slot)
        for suspect in list(self._suspects.values()):
            if not suspect.guilty:
                self.turn_over(suspect, committed=True)
        self._marks.close()

    def _add(self, mark: Mark) -> Suspect:
        suspect = self._suspects[mark.message] = Suspect(mark, self._marks.take())
        suspect.slot.write(mark)
        if mark.deaths >= self.apart_after and mark.state != State.GUILTY:
            self._on_trial.add(mark.message)
        return suspect

    def _remove(self, suspect: Suspect) -> bool:
        """Returns False if it was removed before."""
        key = suspect.mark.message
        if self._suspects.get(key) is not suspect:
            return False
        del self._suspects[key]
        self._on_trial.discard(key)
        if not self._on_trial and self._cause is not None:
            self._cause.close()
        if suspect.watch is not None:
            suspect.watch.end()
        return True


def _progress(host: AgentHost, message: Envelope) -> int:
    """How far a message has come: the steps of its turn, or its commits if it has some. Any thread may ask."""
    turn = host.turn
    commits = message.commits if turn is None else turn.envelope.commits
    return commits % NOT_COUNTED if commits else min(len(host.journals.get(message.id, ())), NOT_COUNTED - 1)


def _only_waits(host: AgentHost) -> bool:
    """Whether an agent's turn is in questions, calls or ``ctx.sleep``, and no step of it is at work. Any thread may ask."""
    turn = host.turn
    if turn is None or (calls := turn.context.calls) is None or turn.context.run is None:
        return False
    return calls.waiting == calls.running and bool(run_of(turn.context).order.calls)


def key_of(message: Envelope) -> bytes:
    """What names a message in all processes. Those for `on_start` and `on_restored` may have another id in each."""
    if not message.type.startswith(RESERVED_PREFIX):
        return message.id
    return blake3(f"{message.type}\0{message.target}".encode()).digest(length=MESSAGE_ID_BYTES)

"""Applies the pauses and cancellations of tasks to single messages. No I/O.

A task is all messages with the same `Envelope.origin`. Each participant has a copy of the ledger's table of controls,
which it receives before its agents start. So no message has to be found in time: it is checked when it is about to run.

Rules:
    * A paused message that has not started stays in its mailbox, and messages of other tasks overtake it.
    * One that has started keeps its place, because its replay depends on the agent's state. It stops at its next step.
    * A message of a cancelled task gets the same mark as one that is cancelled alone (`cancelling`).
    * A request from another agent is only paused until all participants know of the cancellation. Otherwise its caller
      could receive `CallCancelled` first, and treat that as a failure.
    * What a handler sends while it cleans up after a cancellation is exempt, so that a refund is not cancelled too.
    * A saga's request that a rollback has brought back is exempt too. Only its caller knows whether it needs the reply
      again, and otherwise forwards the cancellation.
    * A control for one agent spares the rest of the task, including the calls that others make to that agent. The
      agent's cancelled turn forwards the cancellation to the calls that it awaits, as any turn does.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

from participant.agents.mailbox.cancelling import mark_of, new_mark, put_mark
from protocol.calls import UNDO_PREFIX
from protocol.control.tasks import CANCELLED, PAUSED, RESUMED, TaskControl
from protocol.envelope import Envelope, task_of
from protocol.headers import CLEANUP, SAGA_CALL

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from participant.agents.hosting.interface import MailboxHost


class _Skipped(NamedTuple):
    """The paused messages at the head of a mailbox. It spares each later turn a scan of all of them."""

    length: int
    first: Envelope
    last: Envelope


class TaskControls:
    """The paused and cancelled tasks, as one participant knows them. `incarnation` returns its current one."""

    def __init__(self, incarnation: Callable[[], int]) -> None:
        self._incarnation = incarnation
        self.table: dict[str, TaskControl] = {}
        self.blocked: dict[str, _Skipped] = {}
        """Agents with paused messages. They must be scheduled again when a control changes."""
        self.resuming: dict[str, int] = {}
        """Tasks whose resume waits for an epoch -> when to stop expecting it. Nothing overtakes meanwhile."""
        self._acknowledged: set[str] = set()
        self._resumed_at: dict[str, int] = {}

    def update(self, changes: Mapping[str, TaskControl | None], now: int) -> list[str]:
        """Apply changes of the table, in which None removes an entry. Returns the tasks whose mode has changed."""
        changed = []
        for token, control in changes.items():
            before = self.table.pop(token, None)
            if control is None:
                self._resumed_at.pop(token, None)
                self._acknowledged.discard(token)
            else:
                self.table[token] = control
                if control != before:
                    self._resumed_at[token] = now
            if before is None or control is None or before.modes != control.modes:
                changed.append(token)
                self.resuming.pop(token, None)
                self._acknowledged.discard(token)
        return changed

    def acknowledge(self, tokens: Iterable[str]) -> bool:
        """Record that all participants know of these cancellations. Returns whether that is news."""
        known = len(self._acknowledged)
        self._acknowledged.update(token for token in tokens if token in self.table)
        return len(self._acknowledged) > known

    def is_cancelled(self, token: str) -> bool:
        """Whether a task is cancelled."""
        return token in self.table and self.table[token].mode == CANCELLED

    def is_task_paused(self, token: str) -> bool:
        """Whether a task is paused."""
        return token in self.table and self.table[token].pauses_any

    def mode_of(self, message: Envelope) -> str:
        """Return `PAUSED` or `CANCELLED`, or "" if the message may run."""
        token = task_of(message)
        control = self.table.get(token)
        # An undo must complete, because other agents may already have followed it.
        if control is None or control.mode == RESUMED or message.type.startswith(UNDO_PREFIX):
            return ""
        if CLEANUP in message.headers:
            return ""
        is_request = message.is_request
        if is_request and control.cancels_all and self._is_left_to_its_saga(message):
            return ""
        if control.agent and (is_request or message.target != control.agent):
            return PAUSED if control.others == PAUSED else ""
        if is_request and not (control.ended_in or token in self._acknowledged):
            return PAUSED
        return control.mode

    def _is_left_to_its_saga(self, request: Envelope) -> bool:
        sent_in = dict(request.headers).get(SAGA_CALL)
        return sent_in is not None and sent_in != str(self._incarnation())

    def mark(self, host: MailboxHost, message: Envelope) -> bool:
        """Mark a message if its task is cancelled. Returns whether the mark is new."""
        if self.mode_of(message) != CANCELLED or mark_of(host, message) is not None:
            return False
        put_mark(host, message.turn_id, new_mark(message.turn_id, message.commits, self.table[message.origin].by))
        host.touch()
        return True

    def is_paused(self, host: MailboxHost, message: Envelope) -> bool:
        """Whether a message must wait. One that is cancelled does not."""
        return self.mode_of(message) == PAUSED and mark_of(host, message) is None

    def overtake(self, host: MailboxHost) -> bool:
        """Move the first message that may run ahead of the paused one at the head. Returns False if there is none."""
        mailbox = host.mailbox
        length = 1
        known = self.blocked.get(host.id)
        if (
            known is not None
            and known.length <= len(mailbox)
            and mailbox[0][0] is known.first
            and mailbox[known.length - 1][0] is known.last
        ):
            length = known.length
        # Rotating costs only the distance to the nearer end, and skipping in an iterator costs the whole prefix.
        mailbox.rotate(-length)
        paused = 0
        for message, _ in islice(mailbox, len(mailbox) - length):
            if not self.is_paused(host, message):
                break
            paused += 1
        mailbox.rotate(length)
        length += paused
        self.blocked[host.id] = _Skipped(length, mailbox[0][0], mailbox[length - 1][0])
        if length == len(mailbox) or self.resuming:
            return False
        runnable = mailbox[length]
        del mailbox[length]
        mailbox.appendleft(runnable)
        return True

    def extension(self, message: Envelope, timeout_ns: int, now: int) -> int:
        """Return how much longer a call of this message's turn may take. Its timeout restarts when a pause ends."""
        if self.mode_of(message):
            return timeout_ns
        control = self.table.get(message.origin)
        if control is None or RESUMED not in control.modes:
            return 0
        return max(0, self._resumed_at[message.origin] + timeout_ns - now)

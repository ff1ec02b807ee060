"""Decides which messages a total adds to the states, and which it takes back from them. No I/O.

A turn is *open* until it commits. So is the turn of a dead letter, because a retry continues it.

Rules:
    1. A pending message from a finished turn is added: its sender's state has it no longer, and no other has it yet.
    2. An open turn has not happened, since its own changes are in no state. But its calls, and a workflow's sends, have
       left. Those that were handled are taken back. Those that are pending or rejected count as nothing.
    3. Outside input and scheduled messages count as nothing until they are handled. Nor does a cancelled call.

What the epoch cannot tell is a *doubt*. `protocol.offline.totals.shares` finds the `Work` to which the rules apply.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final, Literal, NamedTuple

import msgspec

Part = Literal["on_the_way", "in_open_turns", "in_dead_letters"]
DOUBTS_MAX: Final = 100
"""Further doubts are only counted. After a bad deploy, every agent may have one."""


class Pending(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """A message from an agent, which no finished turn has handled."""

    id: bytes
    source: str
    target: str
    type: str
    version: int
    body: bytes
    is_call: bool = False
    """Whether its sender has waited for an answer."""
    is_dead_letter: bool = False
    """Whether it has failed, or came after the end of its workflow."""


class Request(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """A call or a send in the journal of an open turn."""

    id: bytes
    source: str
    """The agent of the open turn."""
    target: str
    type: str
    version: int
    """The registered version. 0: the journal does not have the body."""
    body: bytes
    is_call: bool = False
    """Whether only an answer shows that it was handled."""
    answer: bytes = b""
    """msgpack of what the handler has returned, if that has arrived."""
    is_start: bool = False
    """It starts a workflow. If that has run before, it gets the saved answer, and changes nothing."""
    is_one_way: bool = False
    """Its receiver could not have reported a rejection."""


class Work(msgspec.Struct, omit_defaults=True):
    """The unfinished work of some agents or channels, as far as it concerns one quantity."""

    pending: list[Pending] = []
    """Messages in channels, mailboxes, timers, dead letters and open workflows."""
    requests: list[Request] = []
    """What open turns have sent, unless they know that it was rejected."""
    answers: list[tuple[bytes, bytes]] = []
    """A request's id, and the answer that is on its way."""
    void: list[bytes] = []
    """The ids of messages that change nothing: their rejection is on its way, or they start a workflow again."""
    cancelled: list[bytes] = []
    """The ids of messages for which a cancellation was sent."""
    children: list[tuple[str, str]] = []
    """An open workflow, and a child that has given it no result."""
    continuations: "list[tuple[str, str, Work]]" = []
    """A parent, its cancelled child, and what that had done. The parent may call it again."""
    not_counted: dict[str, int] = {}
    """The number of messages that count as nothing, by type."""
    doubts: list[str] = []

    def extend(self, other: Work) -> None:
        """Add the work of another agent."""
        self.pending += other.pending
        self.requests += other.requests
        self.answers += other.answers
        self.void += other.void
        self.cancelled += other.cancelled
        self.children += other.children
        self.continuations += other.continuations
        self.doubts += other.doubts
        for name, count in other.not_counted.items():
            self.not_counted[name] = self.not_counted.get(name, 0) + count


class Movement(NamedTuple):
    """A message whose effect no state has yet, or that a state has too early."""

    part: Part
    message: Pending | Request
    answer: bytes = b""


class Movements:
    """Pairs the requests of open turns with their messages and answers. Give it all work of an epoch, then `finish`.

    It keeps only what another agent's work can still decide. So an answered call or a timer takes no memory.
    """

    def __init__(self) -> None:
        self.not_counted: Counter[str] = Counter()
        self._doubts: list[str] = []
        self._doubts_count = 0
        self._pending: dict[bytes, Pending] = {}
        self._requests: dict[bytes, Request] = {}
        self._answers: dict[bytes, bytes] = {}
        self._void: set[bytes] = set()
        self._cancelled: set[bytes] = set()
        self._children: set[tuple[str, str]] = set()
        self._continuations: list[tuple[str, str, Work]] = []

    @property
    def doubts(self) -> tuple[str, ...]:
        """The doubts so far, sorted."""
        more = self._doubts_count - len(self._doubts)
        return (*sorted(self._doubts), *([f"and {more} more"] if more else ()))

    def doubt(self, cause: str) -> None:
        """Note why the total may be wrong."""
        self._doubts_count += 1
        if len(self._doubts) < DOUBTS_MAX:
            self._doubts.append(cause)

    def add(self, work: Work) -> Iterator[Movement]:
        """Take in some work, and yield the movements that it decides alone. It must have each agent's work whole."""
        self._answers.update(work.answers)
        self._void.update(work.void)
        self._cancelled.update(work.cancelled)
        self._children.update(work.children)
        self._continuations += work.continuations
        self.not_counted.update(work.not_counted)
        for cause in work.doubts:
            self.doubt(cause)
        for request in work.requests:
            if request.answer and not request.is_start:
                yield Movement("in_open_turns", request, request.answer)
            else:
                self._requests[request.id] = request
        for message in work.pending:
            is_own = message.source == message.target
            if is_own and message.id not in self._requests:
                yield from self._from_finished_turn(message)
            else:
                self._pending[message.id] = message

    def finish(self) -> Iterator[Movement]:
        """Yield all other movements."""
        for parent, child, work in self._continuations:
            if (parent, child) in self._children:  # the child's work is part of its parent's open turn
                yield from self.add(work)
        for request in self._requests.values():
            is_pending = self._pending.pop(request.id, None) is not None
            if not is_pending and self._was_handled(request):
                if request.is_one_way and not (request.answer or request.id in self._answers):
                    self.doubt(
                        f"{request.target} may have rejected {request.type}, and has no channel back to "
                        f"{request.source}: let that workflow end, and name its host in targets="
                    )
                yield Movement("in_open_turns", request, self._answers.get(request.id, request.answer))
        for message in self._pending.values():
            yield from self._from_finished_turn(message)

    def _was_handled(self, request: Request) -> bool:
        """Whether a request that is no longer pending has changed anything."""
        if request.id in self._void:
            return False
        is_answered = bool(request.answer) or request.id in self._answers
        return is_answered or not request.is_call

    def _is_cancelled(self, message: Pending) -> bool:
        """A cancelled send still counts, because its sender has paid for it."""
        return message.is_call and message.id in self._cancelled

    def _from_finished_turn(self, message: Pending) -> Iterator[Movement]:
        """A call whose caller has ended, as after a timeout, is still delivered. So it is like a send."""
        if self._is_cancelled(message):
            self.not_counted[message.type] += 1
        elif message.is_call and message.is_dead_letter:
            # The caller may have made up for the failure, or may rely on the retry.
            self.doubt(f"{message.source} has ended, and its call {message.type} is a dead letter of {message.target}")
        else:
            yield Movement("in_dead_letters" if message.is_dead_letter else "on_the_way", message)

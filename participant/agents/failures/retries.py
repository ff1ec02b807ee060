"""Messages of one agent that have failed and wait for their next attempt, while others go on. Pure.

Each sender's messages keep their order: later ones wait behind the one that failed. Input from outside has many
callers, but one sender's name. It keeps its order through a short outage, but does not wait behind a message that keeps
failing, nor behind a call, whose caller waits for it alone. Timers have their agent as sender, but each stands for itself: it waits behind no message, and none behind it.

A policy that keeps the order of the whole agent brings only its timers here. Other timers go on, and all messages wait.
"""

from __future__ import annotations

from collections import deque
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from protocol.envelope import OUTSIDE, Envelope

if TYPE_CHECKING:
    from collections.abc import Container, Iterator

    from participant.agents.failures.policies import RetryAfter

OUTSIDE_ORDER_ATTEMPTS: Final = 9
"""After so many failures of a message from outside, later ones go on. With the default pauses, that takes 26 s. Most
services restart in less, and a message that always fails does not hold up other callers for longer."""

Message: TypeAlias = tuple[Envelope, bytes]
"""Decoded and encoded."""


class Fired(NamedTuple):
    """The message of a timer, in a mailbox. Epochs do not keep this difference to one that an agent has sent itself."""

    envelope: Envelope
    data: bytes


class _Held(NamedTuple):
    """Messages of one sender: the first has failed, and the others wait behind it."""

    messages: deque[Message]
    failure: RetryAfter


class Retries:
    __slots__ = ("_behind", "_due", "held")

    def __init__(self) -> None:
        self.held: dict[str, _Held] = {}
        """Waiting messages by sender."""
        self._due: list[tuple[int, str]] = []
        """Heap of (instant of the next attempt, sender)."""
        self._behind: deque[Message] | None = None
        """Messages that wait until no timer is held any more; None: only those of a sender wait."""

    def __bool__(self) -> bool:
        return bool(self.held)

    def __iter__(self) -> Iterator[Message]:
        """All messages that wait here, each sender's in their order."""
        for held in self.held.values():
            yield from held.messages
        yield from self._behind or ()

    @property
    def next_at(self) -> int | None:
        """Instant of the earliest attempt."""
        return self._due[0][0] if self._due else None

    def failed(self) -> Iterator[tuple[Envelope, RetryAfter]]:
        """The messages that have failed, without those that wait behind them."""
        for held in self.held.values():
            yield held.messages[0][0], held.failure

    def hold(self, message: Message, failure: RetryAfter, *, ahead_of_all: bool = False) -> None:
        """Keep a message that has failed until its next attempt. `ahead_of_all`: only timers may overtake it."""
        if ahead_of_all and self._behind is None:
            self._behind = deque()
        envelope = message[0]
        sender: str = envelope.source
        out_of_line = sender == OUTSIDE and (envelope.is_call or envelope.attempts >= OUTSIDE_ORDER_ATTEMPTS)
        if out_of_line or type(message) is Fired or (sender == envelope.target and sender in self.held):
            sender = f"{sender} {envelope.id.hex()}"
        self.held[sender] = _Held(deque([message]), failure)
        heappush(self._due, (failure.at, sender))

    def end_pauses(self, reason: str) -> None:
        """Make the attempts due whose reason begins with this text."""
        held = self.held
        self._due = sorted((0 if held[who].failure.reason.startswith(reason) else at, who) for at, who in self._due)

    def end_pauses_of(self, messages: Container[bytes]) -> None:
        """Make the attempts at the messages with these ids due."""
        self._due = sorted((0 if self.held[who].messages[0][0].id in messages else at, who) for at, who in self._due)

    def discard(self, messages: Container[bytes]) -> None:
        """Drop the messages with these ids. They only wait behind others."""
        for waiting in (*(held.messages for held in self.held.values()), self._behind or deque()):
            others = [each for each in waiting if each[0].id not in messages]
            waiting.clear()
            waiting.extend(others)

    def give_back(self, messages: Container[bytes]) -> list[Message]:
        """Let go of the messages with these ids, and of those that have waited only for them. Returns all these."""
        found: list[Message] = []
        for sender in [sender for sender, held in self.held.items() if held.messages[0][0].id in messages]:
            found += self.held.pop(sender).messages
        self._due = sorted(each for each in self._due if each[1] in self.held)
        found += [each for each in self if each[0].id in messages]
        self.discard(messages)
        if self._behind and not self.held:
            found += self._behind
            self._behind.clear()
        return found

    def keep_order(self, mailbox: deque[Message], now: int) -> None:
        """Put the next message to handle at the head of the mailbox, if there is one.

        Messages whose next attempt is due come first, with those that waited behind them. A message at the head whose
        sender still has one waiting here joins the queue behind it.
        """
        if mailbox and mailbox[0][0].commits:
            return  # no message comes between two turns of one
        due, held, behind = self._due, self.held, self._behind
        if behind and due[0][0] <= now:
            mailbox.extendleft(reversed(behind))
            behind.clear()
        while due and due[0][0] <= now:
            _, sender = heappop(due)
            mailbox.extendleft(reversed(held.pop(sender).messages))
        while held and behind is not None and mailbox and type(mailbox[0]) is not Fired:
            behind.append(mailbox.popleft())
        while mailbox and (ahead := held.get(mailbox[0][0].source)) is not None and not _is_timer(mailbox[0]):
            ahead.messages.append(mailbox.popleft())


def as_timer(message: Message) -> Message:
    """A restored message, marked as a timer if it may be one that has failed."""
    return Fired(*message) if _is_timer(message) else message


def _is_timer(message: Message) -> bool:
    """Of two messages of an agent to itself that have both failed, one is a timer: otherwise it would not have been tried."""
    envelope = message[0]
    return type(message) is Fired or (envelope.source == envelope.target and envelope.attempts > 0)

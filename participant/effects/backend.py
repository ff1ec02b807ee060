"""What a place that keeps an effect ledger provides, what all of our own share, and one in memory."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable
from time import time_ns  # noqa: TID251 - wall clock, for people; never for a decision
from typing import Literal, Protocol, TypeAlias

from participant.effects.entries import Entry, Place, State
from participant.effects.ledger import Change, Claimed, EffectLedger, Known
from protocol.outputs.output import FencingToken

Operation: TypeAlias = Literal["claim", "take", "end", "settle", "accept", "place"]
Rule: TypeAlias = Callable[[EffectLedger], tuple[list[Change], Claimed | Known]]
"""One operation on one entry. It may be applied to any ledger that has this entry, and more than once."""


class EffectBackend(Protocol):
    """An effect ledger of your own, for ``Participant(effects=...)``. Whatever a method returns must be durable by then.

    The rules are those of `participant.effects.ledger.EffectLedger`, and `MemoryEffects` is the shortest backend. Each method
    raises `FencedError` for a fencing token that is older than the newest one seen, and `StoreError` if the ledger is broken
    for good. It raises `Unreachable` if the ledger does not answer; then it may have acted, and is called again.

    These members are optional:

    - ``ledger_name`` and ``covers(name) -> bool``, for a ledger that not all participants can ask. ``covers`` says whether it
      has all steps of the ledger with that name. Without them it has all steps of the cluster.
    - ``prepare()``, called before these two are used.
    - ``came_late()``, called if earlier processes of the participant may have had another ledger.
    - ``is_a_copy()``, called if the participant's folder is an older copy. These three run in a thread, and may block.
    - ``async expire(...)`` and ``async spare(...)``, as in `EffectLedger`. Without them only `prune` deletes entries.
    - ``archived_view()``, for a ledger that keeps old entries out of memory.
    - ``async perhaps_undone(fence, *, of=None, closed_from=None)``, for a ledger that holds the steps of other participants, too.
      It returns what `loose` does, and entries that were closed in the epoch ``closed_from`` or later. With ``of``, it returns
      only those for whose agent ``of(agent)`` is true.
    - ``statistics() -> dict[str, int]``, for `Participant.statistics`.
    """

    shared: bool
    """Other participants use it, too: what one of them is told here, another may wait for."""

    async def open(self, fence: FencingToken) -> None:
        """Get ready to serve this life of the participant; older ones are refused from here on. Again with a later one is fine.

        Raises:
            ConfigError: The place cannot be used as it is set up.
        """
        ...

    async def claim(self, entry: Entry, fence: FencingToken) -> Claimed | Known:
        """See `EffectLedger.claim`."""
        ...

    async def take(self, token: str, fence: FencingToken, claim_id: bytes, *, before: bytes) -> Claimed | Known:
        """See `EffectLedger.take`. Of a claim that is the caller's already, it confirms that it and the fence still are what they were."""
        ...

    async def end(
        self, token: str, fence: FencingToken, claim_id: bytes, state: State, *, result: bytes = b"", reason: str = ""
    ) -> Claimed | Known:
        """See `EffectLedger.end`."""
        ...

    async def settle(self, token: str, fence: FencingToken, state: State, *, result: bytes = b"") -> Claimed | Known:
        """See `EffectLedger.settle`. If it also takes ``reason``, as `end` does, the history says who has settled."""
        ...

    async def accept(self, token: str, fence: FencingToken, intent: bytes) -> Known:
        """See `EffectLedger.accept`."""
        ...

    async def place(self, token: str, places: tuple[Place, ...], fence: FencingToken) -> Known:
        """See `EffectLedger.place`."""
        ...

    async def entry(self, token: str) -> Entry | None:
        """What is known of a position."""
        ...

    async def entries(self, states: Collection[State] = (State.CLAIMED,)) -> list[Entry]:
        """Entries in one of these states, by time of their claim."""
        ...

    async def loose(self) -> list[Entry]:
        """See `EffectLedger.loose`."""
        ...

    async def close_turn(self, tokens: Iterable[str], after: int, fence: FencingToken) -> None:
        """See `EffectLedger.close`. Need not be durable: what is lost is kept longer."""
        ...

    async def reopen(self, base: int, fence: FencingToken) -> None:
        """See `EffectLedger.reopen`."""
        ...

    async def prune(self, oldest: int, fence: FencingToken) -> int:
        """See `EffectLedger.prune`; returns how many went."""
        ...

    async def aclose(self) -> None:
        """End; what was answered stays."""
        ...


class RuledEffects(ABC):
    """The operations on one entry. `EffectLedger` has their rules, and a backend only says how a rule's result is kept."""

    @abstractmethod
    async def _decide(self, what: Operation, token: str, fence: FencingToken, rule: Rule) -> Claimed | Known:
        """Apply the rule to the entry as it is now, and keep its changes."""

    def _now(self) -> int:
        return time_ns()

    async def claim(self, entry: Entry, fence: FencingToken) -> Claimed | Known:
        """Claim a position, or learn what is known of it."""
        return await self._decide("claim", entry.token, fence, lambda ledger: ledger.claim(entry, fence))

    async def take(self, token: str, fence: FencingToken, claim_id: bytes, *, before: bytes) -> Claimed | Known:
        """Go on with a claim that has no end, or confirm the caller's own."""
        return await self._decide(
            "take", token, fence, lambda ledger: ledger.take(token, fence, claim_id, before=before, at=self._now())
        )

    async def end(
        self, token: str, fence: FencingToken, claim_id: bytes, state: State, *, result: bytes = b"", reason: str = ""
    ) -> Claimed | Known:
        """Give a claim its end."""

        def rule(ledger: EffectLedger) -> tuple[list[Change], Claimed | Known]:
            return ledger.end(token, fence, claim_id, state, result=result, reason=reason, at=self._now())

        return await self._decide("end", token, fence, rule)

    async def settle(
        self, token: str, fence: FencingToken, state: State, *, result: bytes = b"", reason: str = ""
    ) -> Claimed | Known:
        """End a claim as a person says. `reason` has who that is."""

        def rule(ledger: EffectLedger) -> tuple[list[Change], Claimed | Known]:
            return ledger.settle(token, fence, state, result=result, reason=reason, at=self._now())

        return await self._decide("settle", token, fence, rule)

    async def accept(self, token: str, fence: FencingToken, intent: bytes) -> Known:
        """Let the recorded result count for another intent."""
        found = await self._decide("accept", token, fence, lambda ledger: ledger.accept(token, fence, intent))
        return Known(found.entry)

    async def place(self, token: str, places: tuple[Place, ...], fence: FencingToken) -> Known:
        """Give the entry of an undone turn to another turn."""
        found = await self._decide("place", token, fence, lambda ledger: ledger.place(token, places, fence))
        return Known(found.entry)


def applied(rule: Rule, entry: Entry | None) -> tuple[list[Change], Claimed | Known]:
    """What a rule makes of an entry that lies on a server. If it changes nothing, the answer has this very object."""
    ledger = EffectLedger()
    if entry is not None:
        ledger.entries[entry.token] = entry
    return rule(ledger)


class MemoryEffects(RuledEffects):
    """A ledger that lives as long as this object: for tests. Share one among participants that come and go."""

    shared = False
    """True has participants that share it look for what others were told."""

    def __init__(self) -> None:
        self.ledger = EffectLedger()

    async def open(self, fence: FencingToken) -> None:
        self.ledger.admit(fence)

    async def _decide(self, what: Operation, token: str, fence: FencingToken, rule: Rule) -> Claimed | Known:
        del what, token, fence
        return rule(self.ledger)[1]

    async def entry(self, token: str) -> Entry | None:
        return self.ledger.entries.get(token)

    async def entries(self, states: Collection[State] = (State.CLAIMED,)) -> list[Entry]:
        return by_time(self.ledger.entries.values(), states)

    async def loose(self) -> list[Entry]:
        return by_time(self.ledger.loose(), tuple(State))

    async def close_turn(self, tokens: Iterable[str], after: int, fence: FencingToken) -> None:
        self.ledger.close(tokens, after, fence)

    async def reopen(self, base: int, fence: FencingToken) -> None:
        self.ledger.reopen(base, fence)

    async def prune(self, oldest: int, fence: FencingToken) -> int:
        before = len(self.ledger.entries)
        self.ledger.prune(oldest, fence)
        return before - len(self.ledger.entries)

    async def expire(self, oldest: int, fence: FencingToken, *, keys: bool = False) -> None:
        self.ledger.expire(oldest, fence, keys=keys)

    async def spare(self, tokens: Iterable[str], fence: FencingToken) -> None:
        self.ledger.spare(tokens, fence)

    async def aclose(self) -> None:
        pass


def by_time(entries: Iterable[Entry], states: Collection[State]) -> list[Entry]:
    """Those in one of these states, oldest claim first."""
    found = [entry for entry in entries if entry.state in states]
    found.sort(key=lambda entry: (entry.claimed_at, entry.token))
    return found

"""Turns are undone and repeated in any order.

The world outside sees exactly the effects that the last history asks for.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any, NamedTuple

from hypothesis import event, given, settings
from hypothesis import strategies as st

from participant.effects.entries import Entry, Kind, Place, State, effect_token, intent_digest
from participant.effects.ledger import Claimed, EffectLedger
from participant.effects.recovery_history import RecoveryHistory
from participant.effects.undone import StepRequest, UndoneEffects
from protocol.outputs.output import FencingToken
from protocol.restore.ancestry import Ancestry

if TYPE_CHECKING:
    from collections.abc import Sequence

AGENT = "join/main"


class Part(NamedTuple):
    """One message: the agent acts for its group when the first, the last or each part of it is in."""

    group: int
    number: int
    acts: str
    size: int
    what: str
    """The step's arguments."""
    life: int
    """Number of the life in which it comes from outside."""

    @property
    def message_id(self) -> bytes:
        return f"part {self.group}.{self.number}".encode()


class Agent:
    """The real rules over the real ledger; the world outside counts what is done."""

    def __init__(self) -> None:
        self.ledger = EffectLedger()
        self.done: dict[str, str] = {}
        """Outside: token -> what was done under it."""
        self.incarnation = 1
        self.session = 1
        self.epoch = 0
        self.through: dict[int, tuple[tuple[int, int], ...]] = {1: ()}
        self.had: dict[int, list[Part]] = {0: []}
        """Epoch -> parts that had been handled at its cut."""
        self.back_to = 0
        """Epoch with which the incarnation began."""
        self.begun: dict[int, int] = {}
        """Epoch -> its incarnation."""
        self.parts: list[Part] = []
        self.undone: UndoneEffects | None = None
        self.taken_in: dict[Part, int] = {}
        self.logged: dict[Part, tuple[int, bytes]] = {}
        """Session and message of each turn, when it was over last."""
        self.came_to: list[str] = []
        """Tokens of the last turn with a step. Its end is said of every other part: that need not be durable."""
        self.said: set[str] = set()
        """Entries that a person has found again."""

    @property
    def fence(self) -> FencingToken:
        return FencingToken("p1", self.incarnation, self.session)

    def cut(self) -> None:
        self.epoch += 1
        self.had[self.epoch] = list(self.parts)
        self.begun[self.epoch] = self.incarnation

    def roll_back(self, base: int) -> None:
        self.incarnation += 1
        self.session += 1
        before = self.begun.get(base)
        self.through[self.incarnation] = () if before is None else ((before, base), *self.through[before])
        self.parts = list(self.had[base])
        self.back_to = base
        self.ledger.reopen(base, self.fence)
        self.learn()

    def go_on(self, kept: int) -> None:
        """From the log of turns, which has so many of them, or all that an epoch of this incarnation has."""
        self.session += 1
        base = max((epoch for epoch, begun in self.begun.items() if begun == self.incarnation), default=0)
        in_epoch = len(self.had[base or self.back_to])
        self.parts = self.parts[: max(kept, in_epoch)]
        self.learn("p1", self.session, base, frozenset(self.logged[part] for part in self.parts[in_epoch:]))

    def learn(self, *resumed: Any) -> None:
        ancestry = Ancestry(incarnation=self.incarnation, through=self.through[self.incarnation])
        history = RecoveryHistory(ancestry, *resumed)
        entries = list(self.ledger.entries.values() if resumed else self.ledger.loose())
        for entry in entries:
            if lost := history.lost(entry):
                self.ledger.place(entry.token, lost, self.fence)
        self.undone = UndoneEffects()
        self.undone.learn(entries, history)

    def handle(self, part: Part, *, crash: str = "") -> None:
        """A turn; it may die before the call, behind it, or when all is done but the turn."""
        self.came_to = []
        count = 1 + sum(other.group == part.group for other in self.parts)
        if count == {"first": 1, "last": part.size}.get(part.acts, count) and not self.step(part, crash):
            return
        self.parts.append(part)
        self.logged[part] = self.session, part.message_id
        if part.number % 2:
            self.ledger.close(self.came_to, self.epoch, self.fence)
        if self.undone is not None:
            self.undone.turn_over(part.message_id)

    def step(self, part: Part, crash: str) -> bool:
        place = effect_token("shop", AGENT, part.message_id, Kind.STEP, "act", 0)
        intent = intent_digest(part.what.encode())
        token = place
        unclear = ""
        at = Place(place, AGENT, part.message_id, self.epoch, "p1", self.incarnation, self.session)
        if self.undone is not None:
            again = self.taken_in[part] < self.incarnation
            wanted = StepRequest(place, part.message_id, Kind.STEP, "act", b"", intent, b"", True, again, False)
            found = self.undone.find(wanted, known=place in self.ledger.entries)
            token = found.token
            unclear = found.unclear
            if found.entry is not None:
                event("given")
                assert found.entry.intent == intent
                self.ledger.place(token, found.entry.placed(at), self.fence)
        self.came_to = [token]
        entry = Entry(
            token=token,
            kind=Kind.STEP,
            agent=AGENT,
            message_id=part.message_id,
            name="act",
            ordinal=0,
            intent=intent,
            shown=part.what,
            payload=b"",
            participant="p1",
            incarnation=self.incarnation,
            session=self.session,
            claim_id=bytes([len(self.done), self.session]),
            claimed_at=len(self.ledger.entries),
            after=self.epoch,
            places=() if token == place else (at,),
        )
        if unclear:
            event("unclear")
            # Somebody looks whether it is one of those that nobody has found yet.
            missing = [
                ledger_entry
                for ledger_entry in self.ledger.entries.values()
                if ledger_entry.token in unclear and ledger_entry.token not in self.said
            ]
            if missing:
                self.said.add(missing[0].token)
                self.ledger.claim(entry, self.fence)
                said = self.ledger.settle(token, self.fence, State.DONE, result=missing[0].result, at=0)[1].entry
                assert self.undone is not None
                if given := self.undone.decided(place, said):
                    self.ledger.place(given.token, given.placed(at), self.fence)
                return True
        answer = self.ledger.claim(entry, self.fence)[1]
        if answer.entry.ended:
            return True
        # Without an end it is made again under its token, which the world outside knows.
        assert isinstance(answer, Claimed) or token in self.done or answer.entry.state is State.CLAIMED
        if crash == "before":
            return False
        assert self.done.setdefault(token, part.what) == part.what, "another thing's token"
        if crash == "behind":
            return False
        self.ledger.end(token, self.fence, answer.entry.claim_id, State.DONE, result=token.encode(), at=0)
        return not crash


class Life(NamedTuple):
    """One history: these parts in this order, with cuts, then a turn that dies, and a rollback; or it continues from a
    log.
    """

    order: Sequence[int]
    handled: int
    cuts: Sequence[int]
    crash: str
    base: int
    kept: int
    """Turns that the log has; -1: everybody goes back."""


@st.composite
def worlds(draw: st.DrawFn) -> tuple[list[Part], list[Life]]:
    lives = draw(st.integers(1, 4))
    parts = []
    for group in range(draw(st.integers(1, 4))):
        acts = draw(st.sampled_from(["first", "last", "each"]))
        size = draw(st.integers(1, 3))
        what = draw(st.sampled_from(["five", "seven"]))
        life = draw(st.integers(1, lives))
        parts += [Part(group, number, acts, size, what, life) for number in range(size)]
    count = st.integers(0, len(parts))
    made = st.builds(
        Life,
        order=st.permutations(range(len(parts))),
        handled=count,
        cuts=st.lists(count, max_size=2),
        crash=st.sampled_from(["before", "behind", "turn"]),
        base=st.integers(0, 8),
        kept=st.integers(-1, len(parts)),
    )
    return parts, draw(st.lists(made, min_size=lives, max_size=lives))


@settings(max_examples=300, deadline=None)
@given(worlds())
def test_the_number_of_effects_matches_the_final_history(world: tuple[list[Part], list[Life]]) -> None:
    """An agent lives through generated crashes and rollbacks, and gets its messages in another order each time.

    In the end each effect must have happened as often as one run without faults would do it.
    """
    parts, lives = world
    agent = Agent()
    for number, life in enumerate(lives, 1):
        last = number == len(lives)
        there = [parts[index] for index in life.order if parts[index].life <= number]
        for part in there:
            agent.taken_in.setdefault(part, agent.incarnation)
        coming = [part for part in there if part not in agent.parts]
        for index, part in enumerate(coming):
            if index in life.cuts:
                agent.cut()
            if index == life.handled and not last:
                agent.handle(part, crash=life.crash)
                break
            agent.handle(part)
        if not last and life.kept >= 0:
            agent.go_on(life.kept)
        elif not last:
            agent.roll_back(min(life.base, agent.epoch))
    wanted = Counter[str]()
    for group in {part.group: part for part in parts}.values():
        wanted[group.what] += group.size if group.acts == "each" else 1
    assert Counter(agent.done.values()) == wanted

"""The same tests for each effect ledger. integration/with_servers/effects runs them on Redis and PostgreSQL."""

from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from participant.agents.steps.courses import at_end
from participant.effects.backend import EffectBackend, MemoryEffects
from participant.effects.entries import Kind, Place, State
from participant.effects.ledger import Claimed, Known
from participant.runtime.persistence.disk.folder import LocalFolder
from participant.runtime.persistence.ledgers.backend_extras import BackendExtras
from participant.runtime.persistence.ledgers.local_ledger import LocalEffects
from participant.sinks.dry_run import DryRunEffects
from protocol.epochs.course import SETTLED, Course
from protocol.errors import FencedError, Refused
from protocol.outputs.output import FencingToken
from tests.conformance.effect_entries import FENCE, LATER, NEWER, entry

Reopen = Callable[[], Awaitable[EffectBackend]]


class AlwaysArchived(LocalEffects):
    """Moves what it can to the archive after each turn and rollback, and waits for that."""

    async def reopen(self, *arguments):
        await super().reopen(*arguments)
        await self._archiver._archive_finished()

    async def close_turn(self, *arguments):
        await super().close_turn(*arguments)
        await self._archiver._archive_finished()


@pytest.fixture(params=["memory", "local", "archived"])
async def reopen(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Reopen]:
    """Gives the backend; again: as another process would see it."""
    made: list[EffectBackend] = []
    memory = MemoryEffects()

    async def make() -> EffectBackend:
        if request.param == "memory":
            return memory
        kind = {"local": LocalEffects, "archived": AlwaysArchived}[request.param]
        backend = kind(LocalFolder(tmp_path, "p1"), cluster="shop", participant="p1")
        made.append(backend)
        return backend

    yield make
    for backend in made:
        await backend.aclose()


@pytest.fixture
async def effects(reopen: Reopen) -> EffectBackend:
    backend = await reopen()
    await backend.open(FENCE)
    return backend


async def test_a_new_position_is_claimed_once(effects: EffectBackend):
    mine = entry()
    assert await effects.claim(mine, FENCE) == Claimed(mine)
    other = await effects.claim(entry(claim_id=b"two"), FENCE)
    assert other == Known(mine)
    assert await effects.entry(mine.token) == mine
    assert await effects.entry("0" * 32) is None


async def test_a_claim_that_is_repeated_because_its_answer_was_lost_is_the_same_claim(effects: EffectBackend):
    assert await effects.claim(entry(), FENCE) == await effects.claim(entry(), FENCE)


async def test_a_result_is_recorded_once_and_visible_to_later_processes(effects: EffectBackend):
    token = entry().token
    await effects.claim(entry(), FENCE)
    ended = await effects.end(token, FENCE, b"one", State.DONE, result=b"\x00receipt")
    assert isinstance(ended, Claimed)
    assert ended.entry.state == State.DONE
    assert ended.entry.result == b"\x00receipt"
    assert ended.entry.settled is False
    again = await effects.end(token, FENCE, b"one", State.DONE, result=b"another")
    assert isinstance(again, Known)
    assert again.entry.result == b"\x00receipt"
    found = await effects.claim(entry(claim_id=b"two"), FENCE)
    assert isinstance(found, Known)
    assert found.entry == ended.entry


async def test_only_the_holder_of_a_claim_ends_it(effects: EffectBackend):
    token = entry().token
    await effects.claim(entry(), FENCE)
    assert isinstance(await effects.end(token, FENCE, b"guess", State.DONE, result=b"x"), Known)
    found = await effects.entry(token)
    assert found is not None
    assert found.state is State.CLAIMED


async def test_a_new_process_takes_over_a_claim_and_fences_the_former_holder(effects: EffectBackend):
    token = entry().token
    await effects.claim(entry(), FENCE)
    taken = await effects.take(token, LATER, b"two", before=b"one")
    assert isinstance(taken, Claimed)
    assert await effects.take(token, LATER, b"two", before=b"one") == taken, "the answer may have been lost"
    assert isinstance(await effects.take(token, LATER, b"three", before=b"one"), Known), "of two one gets it"
    assert taken.entry.session == 4
    assert taken.entry.claim_id == b"two"
    with pytest.raises(FencedError):
        await effects.end(token, FENCE, b"one", State.DONE, result=b"late")
    assert isinstance(await effects.end(token, LATER, b"one", State.DONE, result=b"late"), Known)
    assert isinstance(await effects.end(token, LATER, b"two", State.DONE, result=b"right"), Claimed)
    assert isinstance(await effects.take(token, LATER, b"three", before=b"two"), Known)


@pytest.mark.parametrize("newer", [LATER, NEWER])
async def test_a_stale_writer_changes_nothing(effects: EffectBackend, newer: FencingToken):
    """I22: by incarnation, whoever it is; by session, of one participant."""
    token = entry().token
    await effects.claim(entry(), FENCE)
    await effects.open(newer)
    before = await effects.entry(token)
    for attempt in (
        effects.claim(entry(1), FENCE),
        effects.take(token, FENCE, b"two", before=b"one"),
        effects.end(token, FENCE, b"one", State.DONE, result=b"x"),
        effects.settle(token, FENCE, State.RELEASED),
        effects.accept(token, FENCE, b"i"),
        effects.close_turn([token], 3, FENCE),
        effects.reopen(0, FENCE),
        effects.prune(9, FENCE),
        effects.open(FENCE),
    ):
        with pytest.raises(FencedError):
            await attempt
    assert await effects.entry(token) == before
    assert await effects.entry(entry(1).token) is None


async def test_other_participants_sessions_do_not_fence_a_claim(effects: EffectBackend):
    await effects.open(FencingToken("p9", 1, 900))
    assert isinstance(await effects.claim(entry(), FENCE), Claimed)


async def test_a_step_that_did_not_happen_can_be_claimed_again(effects: EffectBackend):
    token = entry().token
    await effects.claim(entry(), FENCE)
    await effects.end(token, FENCE, b"one", State.RELEASED)
    again = await effects.claim(entry(claim_id=b"two"), FENCE)
    assert isinstance(again, Claimed)
    assert again.entry.state == State.CLAIMED
    assert again.entry.claim_id == b"two"
    assert again.entry.ended_at == 0


@pytest.mark.parametrize("state", [State.DONE, State.RELEASED])
async def test_an_operator_settles_an_unfinished_step_once(effects: EffectBackend, state: State):
    token = entry().token
    await effects.claim(entry(), FENCE)
    settled = await effects.settle(token, LATER, state, result=b"r")
    assert isinstance(settled, Claimed)
    assert settled.entry.settled
    other = State.RELEASED if state is State.DONE else State.DONE
    assert isinstance(await effects.settle(token, LATER, other), Known)
    found = await effects.entry(token)
    assert found is not None
    assert found.state is state


@pytest.mark.parametrize("in_dry_run", [False, True])
@pytest.mark.parametrize("state", [State.DONE, State.RELEASED])
async def test_the_next_process_knows_who_has_settled_a_step(
    effects: EffectBackend, reopen: Reopen, state: State, in_dry_run: bool
):
    token = entry().token
    await effects.claim(entry(), FENCE)
    asked = DryRunEffects(effects, origin="shop", identity="shop") if in_dry_run else effects
    await asked.settle(token, FENCE, state, **BackendExtras(asked).settled_with(Course(SETTLED, 1, by="Zoë").after()))
    await effects.close_turn([token], 1, FENCE)
    await effects.reopen(2, FENCE)
    successor = await reopen()
    await successor.open(LATER)
    assert at_end(None, await successor.entry(token), 1, own=True).by == "Zoë"


async def test_a_changed_intent_can_be_accepted_only_for_a_finished_step(effects: EffectBackend):
    token = entry().token
    await effects.claim(entry(), FENCE)
    with pytest.raises(Refused):
        await effects.accept(token, FENCE, b"intent")
    await effects.end(token, FENCE, b"one", State.FAILED, reason="declined \N{EURO SIGN}")
    accepted = await effects.accept(token, FENCE, b"intent")
    assert accepted.entry.accepted == b"intent"
    assert accepted.entry.reason == "declined \N{EURO SIGN}"


async def test_an_unknown_step_cannot_be_finished(effects: EffectBackend):
    for attempt in (
        effects.end("f" * 32, FENCE, b"", State.DONE),
        effects.settle("f" * 32, FENCE, State.DONE),
        effects.take("f" * 32, FENCE, b"", before=b""),
        effects.accept("f" * 32, FENCE, b""),
    ):
        with pytest.raises(Refused, match="no effect"):
            await attempt


async def test_the_first_answer_to_a_question_wins(effects: EffectBackend):
    question = entry(kind=Kind.QUESTION)
    await effects.claim(question, FENCE)
    assert isinstance(await effects.end(question.token, LATER, b"", State.DONE, result=b"yes"), Claimed)
    late = await effects.end(question.token, LATER, b"", State.EXPIRED)
    assert isinstance(late, Known)
    assert late.entry.result == b"yes"
    assert late.entry.payload == b"\xff\x00"


async def test_entries_are_listed_by_state_and_time(effects: EffectBackend):
    for ordinal in (3, 1, 2):
        await effects.claim(entry(ordinal), FENCE)
    await effects.end(entry(2).token, FENCE, b"one", State.DONE)
    assert [found.ordinal for found in await effects.entries()] == [1, 3]
    assert [found.ordinal for found in await effects.entries(states=(State.DONE,))] == [2]
    assert [found.ordinal for found in await effects.entries(states=tuple(State))] == [1, 2, 3]


async def test_entry_is_retained_while_a_kept_epoch_could_replay_its_step(effects: EffectBackend):
    for ordinal in range(4):
        await effects.claim(entry(ordinal), FENCE)
        await effects.end(entry(ordinal).token, FENCE, b"one", State.DONE)
    await effects.close_turn([entry(0).token], 4, FENCE)
    await effects.close_turn([entry(1).token, entry(2).token, "f" * 32], 5, FENCE)
    assert await effects.prune(4, FENCE) == 0
    assert await effects.prune(5, FENCE) == 1
    # Back to epoch 5: the turns of 1 and 2 run again, however new the oldest kept epoch will be.
    rolled = FencingToken("p1", 2, 3)
    await effects.open(rolled)
    await effects.reopen(5, rolled)
    assert await effects.prune(99, rolled) == 0
    await effects.close_turn([entry(1).token], 7, rolled)
    # Another participant says the same a little later.
    await effects.reopen(5, FencingToken("p2", 2, 4))
    assert await effects.prune(8, rolled) == 1
    assert [found.ordinal for found in await effects.entries(states=tuple(State))] == [2, 3]


async def test_old_entries_expire_unless_they_have_a_key_or_a_dead_letter(effects: EffectBackend, reopen: Reopen):
    entries = [replace(entry(ordinal), key=b"k" * (ordinal % 2)) for ordinal in range(1_100)]
    for ledger_entry in entries:
        await effects.claim(ledger_entry, FENCE)
    await effects.spare([entries[0].token], FENCE)
    await effects.close_turn([ledger_entry.token for ledger_entry in entries], 4, FENCE)
    await effects.close_turn([entries[2].token], 5, FENCE)
    await effects.expire(5, FENCE)
    successor = await reopen()
    await successor.open(LATER)
    assert {ledger_entry.ordinal for ledger_entry in await successor.entries()} == {0, 2, *range(1, 1_100, 2)}
    assert await successor.prune(6, LATER) == 552


async def test_a_thousand_entries_are_pruned_at_once(effects: EffectBackend):
    tokens = []
    for ordinal in range(1_050):
        await effects.claim(entry(ordinal), FENCE)
        tokens.append(entry(ordinal).token)
    assert len(await effects.entries()) == 1_050
    await effects.close_turn(tokens, 1, FENCE)
    assert await effects.prune(2, FENCE) == 1_050
    assert await effects.entries(states=tuple(State)) == []


async def test_entries_survive_a_restart_and_older_processes_are_fenced(effects: EffectBackend, reopen: Reopen):
    await effects.claim(entry(0), FENCE)
    await effects.claim(entry(1), FENCE)
    await effects.end(entry(1).token, FENCE, b"one", State.DONE, result=b"r")
    await effects.close_turn([entry(1).token], 2, FENCE)
    before = await effects.entries(states=tuple(State))
    successor = await reopen()
    await successor.open(LATER)
    assert await successor.entries(states=tuple(State)) == before
    # The frozen twin wakes: what it claims now is refused, and nobody is told otherwise.
    with pytest.raises(FencedError):
        await effects.claim(entry(2), FENCE)
    with pytest.raises(FencedError):
        await effects.end(entry(0).token, FENCE, b"one", State.DONE)
    assert await successor.entry(entry(2).token) is None
    found = await successor.claim(entry(0, fence=LATER, claim_id=b"two"), LATER)
    assert isinstance(found, Known)
    assert found.entry.state is State.CLAIMED


async def test_confirming_a_claim_reveals_a_successor(effects: EffectBackend, reopen: Reopen):
    """It was frozen since, and its successor may be about to make the same call; nothing of the ledger need change for
    that.
    """
    claim = entry()
    assert isinstance(await effects.claim(claim, FENCE), Claimed)
    assert isinstance(await effects.take(claim.token, FENCE, b"one", before=b"one"), Claimed)
    successor = await reopen()
    await successor.open(LATER)
    with pytest.raises(FencedError):
        await effects.take(claim.token, FENCE, b"one", before=b"one")


async def test_one_process_may_continue_under_a_later_session(effects: EffectBackend):
    """After a rollback the same process has another incarnation."""
    await effects.claim(entry(0), FENCE)
    newer = FencingToken("p1", 2, 3)
    await effects.open(newer)
    assert isinstance(await effects.end(entry(0).token, newer, b"one", State.DONE), Claimed)
    assert isinstance(await effects.claim(entry(1, fence=newer), newer), Claimed)


async def test_step_positions_survive_later_updates(reopen: Reopen):
    """A newer participant adds a position to a claimed step, then settles it and accepts other arguments for it.

    Neither update may drop a position, because a replay finds its step by them.
    """
    effects = await reopen()
    await effects.open(FENCE)
    first = entry()
    await effects.claim(first, FENCE)
    place = Place("f" * 32, "buyer/other", b"n" * 16, after=4, participant="p2", incarnation=2, session=5)
    placed = await effects.place(first.token, first.placed(place), NEWER)
    assert placed.entry.places == (*first.assignments, place)
    with pytest.raises(FencedError):
        await effects.place(first.token, (), FENCE)
    with pytest.raises(Refused):
        await effects.place("0" * 32, (place,), NEWER)
    await effects.settle(first.token, NEWER, State.DONE, result=b"receipt")
    await effects.accept(first.token, NEWER, b"other")
    effects = await reopen()
    await effects.open(NEWER)
    found = await effects.entry(first.token)
    assert found is not None
    assert found.places == (*first.assignments, place)
    assert found.accepted == b"other"
    assert found.result == b"receipt"


async def test_a_claim_that_is_taken_over_keeps_its_position(effects: EffectBackend):
    first = entry(0)
    first.after = 2
    await effects.claim(first, FENCE)
    same = await effects.take(first.token, FENCE, b"second", before=first.claim_id)
    assert same.entry.places == ()
    later = await effects.take(first.token, NEWER, b"third", before=b"second")
    assert later.entry.claimed_by == NEWER
    assert later.entry.assignments == first.assignments


async def test_loose_lists_open_and_relocated_claims(effects: EffectBackend):
    """Claims whose turns are not over, and what has been moved, or was done under another token than its place's."""
    place = Place("f" * 32, "buyer/main", b"n" * 16, after=4, participant="p1", incarnation=1, session=3)
    entries = [entry(ordinal) for ordinal in range(5)]
    entries[3].places = (place,)
    for ledger_entry in entries:
        await effects.claim(ledger_entry, FENCE)
    await effects.close_turn([ledger_entry.token for ledger_entry in entries[1:]], 4, FENCE)
    await effects.place(entries[2].token, entries[2].placed(place), FENCE)
    assert [found.ordinal for found in await effects.loose()] == [0, 2, 3]
    await effects.reopen(4, NEWER)
    assert [found.ordinal for found in await effects.loose()] == [0, 1, 2, 3, 4]
    await effects.close_turn([ledger_entry.token for ledger_entry in entries], 4, NEWER)
    await effects.prune(5, NEWER)
    assert await effects.loose() == []


async def test_a_decision_about_one_claim_does_not_release_the_next(effects: EffectBackend):
    token = entry().token
    await effects.claim(entry(), FENCE)
    assert isinstance(await effects.settle(token, FENCE, State.RELEASED, claim_id=b"one"), Claimed)
    again = await effects.claim(entry(claim_id=b"two"), FENCE)
    assert again.entry.releases == 1
    assert isinstance(await effects.settle(token, FENCE, State.RELEASED, claim_id=b"one"), Known)
    stored = await effects.entry(token)
    assert (stored.state, stored.claim_id, stored.releases) == (State.CLAIMED, b"two", 1)

"""`durability="turn"`: a participant that crashes continues from its log, and the others notice nothing."""

from __future__ import annotations

import asyncio
import shutil
from random import Random
from typing import TYPE_CHECKING

import pytest

from participant import Participant, ReleasedBeyond, Resumed
from participant.runtime.execution.turn_log.log import TurnLog
from participant.runtime.persistence.disk.folder import LocalFolder, WriterId
from protocol.errors import ConfigError
from tests.integration.fleet import CLUSTER, SECRET
from tests.support.fakes.logs_world import TURNS, damage
from tests.support.waiting import until

if TYPE_CHECKING:
    from pathlib import Path

from protocol.storage.memory import MemoryStore
from tests.integration.in_process.recovery.durable_turns_rig import Turned, pay


@pytest.fixture
def turned(tmp_path: Path):
    return lambda *names: Turned(tmp_path, names)


async def test_long_log_requests_an_epoch_only_once_for_the_same_records(turned, monkeypatch):
    monkeypatch.setattr("participant.runtime.execution.turn_log.log.WANTS_EPOCH_BYTES", 4000)
    asked = []
    monkeypatch.setattr(
        "participant.runtime.lifecycle.listeners.TurnLogOutcomes.epoch_wanted", lambda _, why: asked.append(why)
    )
    async with turned("a", "b") as world:
        await pay(world, "a", 40, hops=0)
        await world.quiet()
        await world.coordinator.epoch()
        await pay(world, "a", 1, hops=0, first=41)
        await world.quiet()
        assert len(asked) == 1


async def test_participant_that_crashed_continues_and_the_others_keep_session_and_incarnation(turned) -> None:
    """One of two participants crashes at rest, before any epoch.

    Its turn log alone must restore it. An unchanged incarnation shows that nobody rolled back.
    """
    async with turned("a", "b") as world:
        await pay(world, "a", 20, hops=6)
        await world.quiet()
        sessions = {name: participant.session for name, participant in world.participants.items()}
        before = {name: (world.purse(name).cents, dict(world.purse(name).seen)) for name in world.names}
        await world.crash("a")
        await world.back("a")
        assert world.participants["b"].session == sessions["b"]
        assert world.participants["a"].session > sessions["a"]
        assert {participant.incarnation for participant in world.participants.values()} == {1}
        assert {name: (world.purse(name).cents, dict(world.purse(name).seen)) for name in world.names} == before
        await pay(world, "a", 20, hops=6, first=21)
        await pay(world, "b", 20, hops=6)
        await world.quiet()
        world.check_invariants(total=2000 + 60)
        assert [type(event) for event in world.events["a"]].count(Resumed) == 1
        # The hook may start again once the effect ledger has loaded.
        (told,) = set(world.purse("a").told)
        assert told.session == world.participants["a"].session
        assert told.epoch == 0
        assert told.incarnation == 1


async def test_epochs_continue_over_a_crash_and_shorten_the_log(turned) -> None:
    async with turned("a", "b", "c") as world:
        for round_ in range(4):
            await pay(world, "a", 10, hops=9, first=10 * round_ + 1)
            await world.coordinator.epoch()
            await world.crash("abc"[round_ % 3])
            await world.back("abc"[round_ % 3])
        await world.coordinator.epoch()
        await world.quiet()
        world.check_invariants(total=3000 + 40)


@pytest.mark.thorough(but=["0"])
@pytest.mark.parametrize("seed", range(6))
async def test_crash_in_the_middle_of_everything_loses_and_repeats_nothing(turned, seed: int) -> None:
    """One or two of three participants crash at random points, while payments and sometimes an epoch are in progress.

    Their turn logs must conserve the money without a rollback.
    """
    random = Random(seed)
    async with turned("a", "b", "c") as world:
        paid = 0
        for _ in range(4):
            await pay(world, "a", 15, hops=30, first=paid + 1)
            paid += 15
            for _ in range(random.randrange(40)):
                await asyncio.sleep(0)
            if random.random() < 0.5:
                world.coordinator.start_epoch()
            for _ in range(random.randrange(40)):
                await asyncio.sleep(0)
            victims = random.sample(world.names, random.choice((1, 1, 2)))
            for name in victims:
                await world.crash(name)
            await world.back(*victims)
        await world.coordinator.epoch()
        await world.quiet()
        world.check_invariants(total=3000 + paid)
        assert {participant.incarnation for participant in world.participants.values()} == {1}
        resumed = [event for events in world.events.values() for event in events if isinstance(event, Resumed)]
        assert len(resumed) == sum(world.lives.values())


async def test_log_that_grows_asks_for_an_epoch_again_each_time_that_it_has_doubled(turned) -> None:
    async with turned("a", "b") as world:
        keeper = world.participants["a"]._driver.turn_log
        keeper._wants_epoch_bytes = 4_000
        requested: list[str] = []
        keeper._listener.epoch_wanted = requested.append  # the coordinator would take the epoch at once
        await pay(world, "a", 40, hops=6)
        await world.quiet()
        doublings = [(int(why.split()[-2]) // 4_000).bit_length() for why in requested]
        assert len(set(doublings)) == len(doublings) > 1
        await world.coordinator.epoch()
        await until(lambda: keeper._base.snapshot)
        await pay(world, "a", 1, hops=6, first=41)
        await world.quiet()
        assert len(requested) <= len(doublings) + 1


async def test_a_process_that_died_before_writing_blocks_nothing(turned) -> None:
    async with turned("a", "b") as world:
        await pay(world, "a", 10, hops=3)
        await world.quiet()
        session = world.participants["a"].session
        await world.crash("a")
        # It had a session and the folder, and not a word in the log.
        LocalFolder(world.local("a"), "a").take_over(WriterId(1, session + 5))
        world.coordinator.ledger.state.session += 5
        await world.back("a")
        await pay(world, "b", 10, hops=3)
        await world.quiet()
        world.check_invariants(total=2000 + 20)
        assert world.participants["a"].incarnation == 1


async def test_all_participants_crash_and_resume_where_they_were(turned) -> None:
    async with turned("a", "b", "c") as world:
        await pay(world, "a", 30, hops=20)
        await world.coordinator.epoch()
        await pay(world, "b", 30, hops=20)
        for name in world.names:
            await world.crash(name)
        await world.back(*world.names)
        await world.coordinator.epoch()
        await world.quiet()
        world.check_invariants(total=3000 + 60)
        assert {participant.incarnation for participant in world.participants.values()} == {1}


def test_turn_durability_requires_a_log_location() -> None:
    with pytest.raises(ConfigError) as caught:
        Participant(id="a", cluster=CLUSTER, store=MemoryStore(CLUSTER), secret=SECRET, durability="turn")
    assert caught.value.setting == "local"


@pytest.mark.parametrize("epoch", [False, True])
async def test_a_missing_log_is_not_treated_as_empty(turned, epoch: bool) -> None:
    """What it builds on is still there: fresh agents, or an epoch. Others have seen what came after."""
    async with turned("a", "b") as world:
        if epoch:
            await world.coordinator.epoch()
            await until(lambda: world.participants["a"]._driver.turn_log._base.snapshot)
        await pay(world, "a", 10, hops=3)
        await world.quiet()
        await world.crash("a")
        shutil.rmtree(world.local("a") / "a" / "log")
        await world.start("a")
        await until(lambda: world.coordinator.ledger.state.participants["a"].live)
        assert world.coordinator.lost
        await world.coordinator.roll_back(1 if epoch else 0)
        await world.quiet()
        assert {participant.incarnation for participant in world.participants.values()} == {2}
        assert sum(world.purse(name).cents for name in world.names) == 2000, "the input was in the same log"


async def test_base_records_its_input_position_and_refers_only_to_durable_data(
    turned, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The turn log's base is watched through an epoch, a rollback and another epoch.

    Only the rollback moves its input position. A base beyond the synced log would be unusable after a power loss.
    """
    write = TurnLog._write_base
    early = []

    async def watched(keeper: TurnLog) -> None:
        if keeper._base.position > keeper._logger.log.durable:
            early.append(keeper._base)
        await write(keeper)

    monkeypatch.setattr(TurnLog, "_write_base", watched)
    async with turned("a", "b") as world:
        keeper = world.participants["a"]._driver.turn_log
        assert keeper._base.input_from == 0
        await pay(world, "a", 10, hops=1)
        await world.quiet()
        await world.coordinator.epoch()
        await until(lambda: keeper._base.snapshot)
        assert keeper._base.input_from == 0
        held = world.participants["a"]._driver.input.log.position
        await pay(world, "a", 5, hops=1, first=11)
        await world.quiet()
        await world.coordinator.roll_back(1)
        await until(lambda: world.participants["a"].incarnation == 2)
        await world.quiet()
        assert keeper._base.input_from == held > 0
        await world.coordinator.epoch()
        await until(lambda: keeper._base.snapshot)
        assert keeper._base.input_from == held
        assert early == []


async def test_damaged_log_falls_back_to_a_rollback(turned) -> None:
    """A participant crashes with turns after the last epoch, and its turn log is corrupted.

    It cannot resume alone, so the cluster rolls back. The outputs of the undone turns must be reported.
    """
    async with turned("a", "b") as world:
        await pay(world, "a", 10, hops=3)
        await world.quiet()
        await world.coordinator.epoch()
        await pay(world, "a", 10, hops=3, first=11)
        await world.quiet()
        await world.crash("a")
        damage(world.local("a") / "a", TURNS)
        await world.start("a")
        await until(lambda: world.coordinator.ledger.state.participants["a"].live)
        assert world.coordinator.lost
        await world.coordinator.roll_back(1)
        await world.quiet()
        # What the sink has of the work that was undone is told; the input log has it done again.
        assert sum(world.purse(name).cents for name in world.names) == 2000 + 20
        await until(lambda: any(isinstance(event, ReleasedBeyond) for event in world.events["a"]))
        (told,) = (event for event in world.events["a"] if isinstance(event, ReleasedBeyond))
        assert told.epoch == 1
        assert len({output.token for output in told.outputs}) == 40
        # From here on the log is good again.
        await pay(world, "b", 5, hops=3)
        await world.crash("b")
        await world.back("b")
        await world.quiet()
        assert sum(world.purse(name).cents for name in world.names) == 2000 + 25
        assert {participant.incarnation for participant in world.participants.values()} == {2}

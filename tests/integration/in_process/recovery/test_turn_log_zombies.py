"""`durability="turn"` with two processes of one participant: which of them owns the folder, and which records count.

The older process was taken for dead and still lives, or it died while it started."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import msgspec
import pytest

from coordinator.ledger.lineage import Lineage
from coordinator.runtime.embedded.in_memory import InMemoryCoordinator
from participant import Agent, Context, Participant, handler, value
from participant.runtime.api.ingress.input_log import InputLog
from participant.runtime.cluster.hosting.restorer import Restorer
from participant.runtime.execution.turn_log.log import TurnLog
from participant.runtime.network.connection.local import LocalControl
from participant.runtime.network.transports.memory import MemoryHub, MemoryTransport
from participant.runtime.persistence.disk.folder import LocalFolder, WriterId
from participant.runtime.persistence.disk.turn_base import BASE_NAME, TurnBase, read_base
from protocol.errors import RecoveryError, SnapshotError
from protocol.restore.ancestry import Ancestry, Named
from tests.integration.fleet import CLUSTER, KEYS, Fleet, end_abruptly
from tests.support.waiting import until

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path

    from coordinator.ledger import ParticipantRecord


class Add(msgspec.Struct, frozen=True):
    """One number."""

    number: int


class Book(Agent, kind="book"):
    """Writes down what it is given, and how often it has begun."""

    starts = value(int, default=0)
    numbers = value(list[int], default=[])

    async def on_start(self, ctx: Context) -> None:
        self.starts += 1

    @classmethod
    def nowhere(cls, name: str) -> Book:
        raise OSError(f"no book {name}")

    @handler
    def on_add(self, ctx: Context, add: Add) -> None:
        self.numbers = [*self.numbers, add.number]


class Fresh(InMemoryCoordinator):
    """Sets `Member.fresh` of those who join, as a long history would."""

    fresh = 0
    fresh_of = 0
    """The number of each single agent, for `Member.fresh_of`; 0: all have `fresh`."""

    def command_applied(self, *args: Any, **more: Any) -> None:
        for record in self.ledger.participants.all():
            if record.state == "joining":
                self.joins(record)
        super().command_applied(*args, **more)

    def joins(self, record: ParticipantRecord) -> None:
        if self.fresh:
            record.fresh = self.fresh
            record.set_id_seed(record.agents, self.fresh_of or self.fresh)


class Generous(Fresh):
    """Gives a further agent to each participant that joins."""

    def joins(self, record: ParticipantRecord) -> None:
        self.ledger.participants.place(record, (*record.declared, f"book/more-{record.id}"))


class Waiting(LocalControl):
    """Does something before the participant registers."""

    def __init__(self, coordinator: InMemoryCoordinator, before: Callable[[], Awaitable[None]]) -> None:
        super().__init__(coordinator)
        self._before = before

    async def start(self, sink: Any) -> None:
        await self._before()
        await super().start(sink)


class Deaf(LocalControl):
    """Never registers."""

    def reconnect(self) -> None:
        pass


class World(Fleet):
    """Participants with logs of turns, in folders that several processes may open."""

    coordinator_class = Fresh

    def __init__(self, folder: Path) -> None:
        super().__init__("memory", folder)
        self.local = {"a": folder / "a", "b": folder / "b"}
        self.takes: list[Any] | dict[str, Any] = [Book]
        self._open: list[Participant] = []

    async def __aexit__(self, *_: object) -> None:
        for participant in self._open:
            with suppress(SnapshotError):
                await participant.__aexit__(None, None, None)
        await super().__aexit__()

    def make(self, name: str, **options: Any) -> Participant:
        local = str(self.local[name])
        self._open.append(super().make(name, Book(name), durability="turn", takes=self.takes, local=local, **options))
        return self._open[-1]

    async def start(self, *names: str) -> None:
        for name in names:
            self.participants[name] = await self.make(name).__aenter__()
        for name in names:
            async with asyncio.timeout(20):
                await self.participants[name].wait_member()
        await self.coordinator.wait_members(*self.participants)
        for name in names:
            await until(lambda name=name: self.has_begun(name))

    def has_begun(self, name: str) -> bool:
        """Whether the participant's present process writes the log."""
        here = self.participants[name]
        if not (self.local[name] / name / BASE_NAME).exists():
            return False
        base = self.base_on_disk(name)
        return (base.incarnation, base.session) == (here.incarnation, here.session)

    def base_on_disk(self, name: str) -> TurnBase:
        """What its log builds on."""
        base = read_base(LocalFolder(self.local[name], name))
        assert base is not None
        return base

    async def kill(self, name: str) -> None:
        """End a participant without a word to anybody."""
        await self.end(self.participants.pop(name))
        self.coordinator.lose(name)

    async def abandon(self, name: str) -> Participant:
        """Treat a participant as dead and cut it off, while its process lives on."""
        participant = self.participants.pop(name)
        await participant._driver.wire.close()
        await participant._driver.control.close()
        self.coordinator.lose(name)
        return participant

    async def end(self, participant: Participant) -> None:
        self._open.remove(participant)
        await end_abruptly(participant)

    def forget(self, participant: Participant) -> None:
        """It has ended."""
        self._open.remove(participant)

    async def leave(self, name: str) -> None:
        participant = self.participants.pop(name)
        self._open.remove(participant)
        await participant.leave(keep_agents=False)
        await participant.__aexit__(None, None, None)

    def book(self, name: str) -> Book:
        (agent,) = self.participants[name].agents
        assert isinstance(agent, Book)
        return agent

    async def add(self, name: str, *numbers: int) -> None:
        for number in numbers:
            await self.participants[name].ingest(f"book/{name}", Add(number), token=f"{name}-{number}")

    async def has(self, name: str, *numbers: int) -> None:
        await until(lambda: self.book(name).numbers == [*numbers])


async def test_input_that_a_zombie_acknowledged_before_the_folder_was_taken_over_is_not_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its successor had read the log of input by then."""
    async with World(tmp_path) as world:
        await world.start("a", "b")
        await world.add("a", 1, 2)
        twin = await world.abandon("a")
        recover = Restorer.recover

        async def late(self: Restorer) -> Any:
            await twin.ingest("book/a", Add(3), token="a-3")
            return await recover(self)

        monkeypatch.setattr(Restorer, "recover", late)
        await world.start("a")
        await world.has("a", 1, 2, 3)
        await world.add("a", 3, 4)
        await world.has("a", 1, 2, 3, 4)
        # Positions continue behind it: what is in the log comes back once each.
        await world.kill("a")
        monkeypatch.setattr(Restorer, "recover", recover)
        await world.start("a")
        await world.add("a", 5)
        await world.has("a", 1, 2, 3, 4, 5)


async def test_input_that_a_zombie_acknowledged_before_a_rollback_took_the_folder_over_is_not_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The successor has no log of turns: it comes in with a rollback."""
    async with World(tmp_path) as world:
        await world.start("a", "b")
        await world.add("a", 1)
        await world.has("a", 1)
        await world.coordinator.epoch()
        folder = world.local["a"] / "a"
        # Nobody writes the base from here on: it is renamed below.
        await until(lambda: b'"epoch":1' in (folder / BASE_NAME).read_bytes())
        twin = await world.abandon("a")
        recover = Restorer.recover

        async def late(self: Restorer) -> Any:
            (folder / BASE_NAME).rename(folder / "gone")
            found = await recover(self)
            (folder / "gone").rename(folder / BASE_NAME)
            await twin.ingest("book/a", Add(2), token="a-2")
            (folder / BASE_NAME).unlink()
            return found

        monkeypatch.setattr(Restorer, "recover", late)
        world.participants["a"] = await world.make("a").__aenter__()
        await until(lambda: world.coordinator.ledger.state.participants["a"].live)
        await world.coordinator.roll_back(1)
        await world.has("a", 1, 2)


async def test_zombie_writes_after_the_successors_read_are_ignored(tmp_path: Path) -> None:
    """The successor tells others where its log ends, and may die before it has written anything itself."""
    async with World(tmp_path) as world:
        await world.start("a", "b")
        await world.add("a", 1, 2)
        await world.has("a", 1, 2)
        await until(lambda: not world.participants["a"].busy)
        twin = await world.abandon("a")
        found = []
        for _ in range(3):
            successor = await world.make("a", control=Deaf(world.coordinator)).__aenter__()
            (agent,) = successor.agents
            assert isinstance(agent, Book)
            found.append(
                (agent.numbers, successor._driver.membership.turns_recovered, successor._driver.machine.resumption)
            )
            await world.end(successor)
            if twin._lifetime.failure is None:
                before = size_of(world.local["a"] / "a" / "log")
                twin.ingest_nowait("book/a", Add(3))
                await until(lambda: twin._lifetime.failure is not None)
                assert size_of(world.local["a"] / "a" / "log") > before, "it has written, and told nobody"
        assert found == [([1, 2], 3, found[0][2])] * 3
        world.participants["a"] = await world.make("a").__aenter__()
        await world.participants["a"].wait_member()
        await world.add("a", 4)
        await world.has("a", 1, 2, 4)


def size_of(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.iterdir())


async def test_process_that_found_no_log_does_not_register_once_a_zombie_has_created_one(tmp_path: Path) -> None:
    """As a new life it would go back to an epoch, and the log, whose end others have seen, would be taken
    for nothing.
    """
    async with World(tmp_path) as world:
        await world.start("b")

        async def meanwhile() -> None:
            await world.start("a")
            await world.add("a", 1, 2)
            await world.has("a", 1, 2)
            await world.end(world.participants.pop("a"))
            world.coordinator.lose("a")

        late = world.make("a", control=Waiting(world.coordinator, meanwhile), wire=MemoryTransport("a", MemoryHub()))
        with pytest.raises(RecoveryError, match="another process has started a turn log here meanwhile; start again"):
            await late.__aenter__()
        world.forget(late)
        # It is started again, as it says, and continues from that log.
        await world.start("a")
        await world.has("a", 1, 2)
        assert world.participants["a"].incarnation == 1


@pytest.mark.parametrize("epoch", [False, True])
@pytest.mark.parametrize("restored", [False, True])
async def test_started_agents_do_not_start_again_when_their_log_is_replayed(
    tmp_path: Path, restored: bool, epoch: bool
) -> None:
    """Their first messages are named after what the coordinators said: where they joined, and where a rollback had them
    begin.
    """
    async with World(tmp_path) as world:
        world.coordinator.fresh = 7
        world.coordinator.fresh_of = 9 * epoch
        await world.start("b")
        if epoch:
            await world.coordinator.epoch()
        await world.start("a")
        await world.add("a", 1)
        await world.has("a", 1)
        if restored:
            await world.coordinator.roll_back(1 if epoch else 0)
            # A death before its life is written down is one without a log: another rollback would follow.
            await until(lambda: world.participants["a"].incarnation == 2 and world.has_begun("a"))
        for number in (2, 3):
            await world.add("a", number)
            await world.has("a", *range(1, number + 1))
            assert world.book("a").starts == 1
            await world.kill("a")
            await world.start("a")
        await world.add("a", 4)
        await world.has("a", 1, 2, 3, 4)
        assert world.book("a").starts == 1
        assert {participant.incarnation for participant in world.participants.values()} == {1 + restored}


async def test_a_participant_resumed_from_its_log_keeps_the_original_agent_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its base has neither an epoch nor an order that would tell."""
    async with World(tmp_path) as world:
        renamed = Ancestry(incarnation=1, named=(Named(1, 0, (("book/old", "book/a"),)),))
        monkeypatch.setattr(Lineage, "ancestry", renamed)
        for _ in range(2):
            await world.start("a")
            await world.add("a", 1)
            await world.has("a", 1)
            assert [host.lineage for host in world.participants["a"]._program.roster.hosts] == ["book/old"]
            assert world.book("a").starts == 1
            await world.kill("a")


@pytest.mark.parametrize("epoch", [False, True])
async def test_input_of_a_member_that_died_before_it_had_noted_its_membership_is_not_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, epoch: bool
) -> None:
    """It continues from its log of turns; a rollback to before it was a member brings back what it has acknowledged
    since, and no more.
    """
    async with World(tmp_path) as world:
        await world.start("a", "b")
        await world.add("a", 1, 2, 3)
        await world.has("a", 1, 2, 3)
        await world.leave("a")
        await until(lambda: len(world.coordinator.ledger.state.topology.members) == 1)
        await world.coordinator.epoch()
        begin = InputLog._begin

        async def never(self: InputLog, *_: object) -> None:
            await asyncio.get_running_loop().create_future()

        monkeypatch.setattr(InputLog, "_begin", never)
        await world.start("a")
        keeper = world.participants["a"]._driver.turn_log
        assert keeper is not None
        await until(lambda: world.book("a").starts == 1 and keeper._logger.log.durable > keeper._base.position)
        await world.kill("a")
        monkeypatch.setattr(InputLog, "_begin", begin)
        await world.start("a")
        await world.add("a", 4, 5)
        await world.has("a", 4, 5)
        if epoch:
            await world.coordinator.epoch()
            await until(lambda: world.base_on_disk("a").epoch == 2)
        await world.kill("a")
        await world.start("a")
        await world.has("a", 4, 5)
        assert world.participants["a"].incarnation == 1
        await world.coordinator.roll_back(1)
        await until(lambda: world.participants["a"].incarnation == 2)
        await world.has("a", 4, 5)
        await world.add("a", 6)
        await world.has("a", 4, 5, 6)


async def test_rollback_while_the_log_is_opening_keeps_the_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The folder goes to the next incarnation of the same process; it is not taken for somebody else's."""
    release = TurnLog._release
    gate = asyncio.Event()

    async def late(self: TurnLog, life: WriterId, beginning: int) -> None:
        await gate.wait()
        await release(self, life, beginning)

    async with World(tmp_path) as world:
        await world.start("b")
        monkeypatch.setattr(TurnLog, "_release", late)
        late_one = world.participants["a"] = await world.make("a").__aenter__()
        await late_one.wait_member()
        await world.coordinator.wait_members("a", "b")
        outcome = asyncio.create_task(world.coordinator.roll_back(0))
        await until(lambda: late_one._driver.machine.restoring)
        folder = LocalFolder(world.local["a"], "a")
        # Long enough for whoever does not wait.
        for _ in range(100):
            await asyncio.to_thread(folder.highest)
        gate.set()
        async with asyncio.timeout(20):
            await outcome
        await world.add("a", 1)
        await world.has("a", 1)
        assert {name: participant.incarnation for name, participant in world.participants.items()} == {"a": 2, "b": 2}


async def test_a_joining_participant_starts_all_its_assigned_agents(tmp_path: Path) -> None:
    """Also what its program does not name: else epochs would wait for it for ever."""
    async with World(tmp_path) as world:
        world.coordinator = Generous(cluster=CLUSTER, store=world.store, keys=KEYS)
        await world.start("a")
        await world.participants["a"].ingest("book/more-a", Add(1), token="a-1")
        await until(lambda: books(world, "a") == {"book/a": [], "book/more-a": [1]})
        await world.coordinator.epoch()


async def given(world: World) -> None:
    """Both books are on b, and there is more in them than the epoch has."""
    await world.start("a", "b")
    await world.add("a", 1)
    await world.add("b", 10)
    await world.has("a", 1)
    await world.has("b", 10)
    await world.coordinator.epoch()
    await world.coordinator.restore(1, "a move", (("book/a", "b"),))
    await until(lambda: all(world.participants[name].incarnation == 2 and world.has_begun(name) for name in "ab"))
    await world.participants["b"].ingest("book/a", Add(2), token="a-2")
    await world.participants["b"].ingest("book/b", Add(11), token="b-11")
    await until(lambda: books(world, "b") == {"book/a": [1, 2], "book/b": [10, 11]})


def books(world: World, name: str) -> dict[str, list[int]]:
    return {str(agent.id): agent.numbers for agent in world.participants[name].agents if isinstance(agent, Book)}


@pytest.mark.parametrize("epoch", [False, True])
async def test_an_agent_move_survives_turn_log_recovery_on_both_hosts(tmp_path: Path, epoch: bool) -> None:
    """Their programs name the same ones as ever: the log says which they have."""
    async with World(tmp_path) as world:
        await given(world)
        if epoch:
            await world.coordinator.epoch()
            await until(lambda: world.base_on_disk("b").epoch == 2)
        for number in (3, 4):
            await world.kill("b")
            await world.kill("a")
            await world.start("a", "b")
            assert books(world, "a") == {}
            await world.participants["b"].ingest("book/a", Add(number), token=f"a-{number}")
            numbers = list(range(1, number + 1))
            await until(lambda numbers=numbers: books(world, "b") == {"book/a": numbers, "book/b": [10, 11]})
        assert {participant.incarnation for participant in world.participants.values()} == {2}


async def test_a_participant_that_cannot_keep_adopted_agents_returns_with_its_declared_ones(tmp_path: Path) -> None:
    """Until a rollback gives it what it is to have: nothing of its log is left in anybody."""
    async with World(tmp_path) as world:
        await given(world)
        await world.kill("b")
        world.coordinator.ledger.state.participants["b"].damaged = True
        participant = world.participants["b"] = await world.make("b").__aenter__()
        await until(lambda: bool(participant.session) and participant._driver.membership.turns_recovered == 0)
        assert books(world, "b") == {"book/b": []}
        assert {name: host.agent.numbers for name, host in participant._driver.restorer._known.items()} == {
            "book/a": [],
            "book/b": [],
        }
        await world.coordinator.roll_back(1)
        await until(lambda: books(world, "b") == {"book/a": [1, 2], "book/b": [10, 11]})


@pytest.mark.parametrize("takes", [[], {"book": lambda name: Book(f"{name}-other")}, {"book": Book.nowhere}])
async def test_a_participant_that_cannot_create_adopted_agents_starts_fresh_and_keeps_its_log(
    tmp_path: Path, takes: Any
) -> None:
    """The coordinator of tests gives it a session, so that a test may restore. A real one refuses it."""
    async with World(tmp_path) as world:
        await given(world)
        await world.kill("b")
        world.takes = takes
        participant = await world.make("b").__aenter__()
        assert {str(agent.id) for agent in participant.agents} == {"book/b"}
        assert participant._driver.membership.turns_recovered == 0
        assert participant._driver.machine.resumption is None
        await until(lambda: bool(participant.session))
        assert world.coordinator.lost == ("b",)
        assert "book/a" in participant._driver.turn_log.incompatible.why
        assert not (world.local["b"] / "b" / "turns.damaged-1").exists()
        assert world.base_on_disk("b").incarnation == 2

"""Participants leave gracefully and keep their agents, with both durabilities (I40)."""

import asyncio
import logging

import pytest

from participant import Context, Stop, handler, migration
from participant.sinks import MemorySink
from protocol.errors import Refused
from protocol.ids import cluster_name
from protocol.offline.reader import EpochReader
from protocol.offline.verify import verify_all
from protocol.restore.forks import make_fork
from protocol.storage import ensure_format
from protocol.storage.memory import MemoryStore
from tests.integration.fleet import KEYS
from tests.integration.in_process.deploys.handover_rig import Book, Note, WithoutMigration, World
from tests.support.waiting import until


class Negated(Book, kind="book", state_version=2):
    @staticmethod
    @migration(1)
    def _negate(state):
        return {**state, "notes": [-number for number in state["notes"]]}


class Broken(Book, kind="book"):
    failure = Stop()

    @handler
    async def on_note(self, ctx: Context, note: Note) -> None:
        raise ValueError("a bug")


@pytest.fixture(params=["epoch", "turn"])
async def world(request, tmp_path):
    async with World("memory", tmp_path) as made:
        made.durability = request.param
        made.a, made.b = await made.start("a", Book("a")), await made.start("b", Book("b"))
        await made.a.ingest("book/a", Note(1), token="first")
        await made.has("a", 1)
        yield made
        assert [report.findings for report in verify_all(made.store, KEYS) if not report.ok] == []


@pytest.mark.parametrize(("name", "disk"), [("a", "disk"), ("a", "new disk"), ("pod-2", "new disk")])
async def test_agents_continue_with_state_tokens_and_what_was_sent_meanwhile(world, name, disk):
    await world.leave("a")
    for number in (2, 3):
        await world.b.ingest("book/b", Note(number, to="book/a"))
    await world.b.ingest("book/a", Note(1), token="first")
    assert world.reader(await world.coordinator.epoch()).state("book/a").fields["notes"] == [1]
    again = await world.start(name, Book("a"), disk=disk)
    assert (await again.ingest("book/a", Note(1), token="first")).duplicate
    await world.has("a", 1, 2, 3)
    assert again.agents[0].starts == 1
    assert world.state.incarnation == 1
    assert world.state.suspended == ()


async def test_new_code_migrates_the_state_and_nothing_is_logged_as_wrong(world, caplog):
    await world.leave("a")
    await world.start("a", Negated("a"), Negated("new"))
    await world.has("a", -1)
    await world.has("new")
    assert world.state.incarnation == 1
    assert [record.message for record in caplog.records if record.levelno >= logging.WARNING] == []


async def test_incompatible_code_causes_no_data_loss(world, caplog):
    await world.leave("a")
    await world.start("a", WithoutMigration("a"), wait=False)
    await until(lambda: "cannot load the agents handed over by a" in caplog.text)
    await world.coordinator.epoch()
    await world.leave("a")
    await world.start("a", Book("a"))
    await world.has("a", 1)
    assert world.state.incarnation == 1


async def test_a_timer_continues_across_a_handover(world):
    await world.a.ingest("book/a", Note(2, "later"))
    await world.leave("a")
    await world.start("a", Book("a"))
    await world.has("a", 1, 2)


async def test_a_running_turn_may_end_and_no_input_is_taken_meanwhile(world):
    (book,) = world.a.agents
    await world.a.ingest("book/a", Note(2, "slow"))
    leaving = asyncio.ensure_future(world.a.leave(drain=False))
    await until(lambda: book.charged and world.a._driver.scheduler.paused)
    with pytest.raises(Refused, match="leaving"):
        await world.a.ingest("book/a", Note(9))
    await world.b.ingest("book/a", Note(3))
    book.go.set()
    await leaving
    assert book.notes == [1, 2]
    await world.kill("a")
    await world.start("a", Book("a"))
    await world.has("a", 1, 2, 3)


async def test_an_open_question_holds_nothing_up_and_its_turn_repeats_no_step(world):
    await world.a.ingest("book/a", Note(2, "ask"))
    await until(world.a.questions)
    (question,) = world.a.questions()
    await asyncio.wait_for(world.leave("a", timeout=600), 20)
    again = await world.start("a", Book("a"))
    await again.answer(question.token, True)
    await world.has("a", 1, 2)
    assert again.agents[0].charged == []


async def test_outputs_reach_their_sink_before_the_end_and_only_once(world):
    before = MemorySink("out")
    after = MemorySink("out")
    await (await world.start("c", Book("c"), sinks=[before])).ingest("book/c", Note(5, "emit"))
    await world.leave("c")
    await world.start("c", Book("c"), sinks=[after])
    await world.coordinator.epoch()
    await world.idle()
    assert len(before.outputs) == 1
    assert len(after.outputs) == 0


async def test_without_its_effect_ledger_only_an_agent_that_may_need_it_has_steps_in_doubt(world):
    old = await world.start("c", Book("plain"), Book("keyed"))
    await old.ingest("book/plain", Note(5, "charge"))
    await old.ingest("book/keyed", Note(5, "keyed"))
    await world.leave("c")
    new = await world.start("pod-2", Book("plain"), Book("keyed"), disk="new disk")
    await new.ingest("book/plain", Note(6, "charge"))
    await new.ingest("book/keyed", Note(5, "keyed"))
    await world.has("plain", 5, 6)
    assert [(parked_turn.agent, parked_turn.cause) for parked_turn in new.parked] == [("book/keyed", "in-doubt")]
    assert [agent.charged for agent in new.agents] == [[6], []]


async def test_a_step_run_on_an_intermediate_host_is_not_repeated_after_a_rollback(world):
    early = await world.coordinator.epoch()
    await world.leave("a")
    await world.start("pod-2", Book("a"))
    await world.b.ingest("book/a", Note(2, "charge"))
    await world.has("a", 1, 2)
    await world.leave("pod-2")
    again = await world.start("a", Book("a"))
    await world.coordinator.roll_back(await world.coordinator.epoch())
    await world.b.ingest("book/a", Note(3, "charge"))
    await world.has("a", 1, 2, 3)
    await world.coordinator.roll_back(early)
    await until(lambda: again.parked)
    assert again.agents[0].charged == [3]


async def test_a_stopped_agent_starts_again_with_fixed_code(world):
    broken = await world.start("c", Broken("c"))
    await broken.ingest("book/c", Note(5))
    await until(lambda: broken._driver.roster.hosts[0].stopped)
    await world.leave("c")
    await world.start("c", Book("c"))
    await world.has("c", 5)


async def test_adopter_takes_the_agents_after_the_wait_and_releases_them_on_leaving(world):
    taker = await world.start("c", takes=[Book])
    await world.leave("a")
    await world.coordinator.epoch()
    assert taker.agents == ()
    world.coordinator.configure(takeover_after_ns=1)
    await world.b.ingest("book/a", Note(2))
    await world.has("a", 1, 2)
    assert (await world.start("a", Book("a"))).agents == ()
    await world.leave("c")
    await world.has("a", 1, 2)
    assert world.state.incarnation == 1


@pytest.mark.parametrize("rollback", [False, True])
async def test_agents_of_one_participant_may_go_to_several_with_the_messages_that_they_had_sent(world, rollback):
    both = await world.start("c", Book("x"), Book("y"))
    await world.leave("a")
    await both.ingest("book/a", Note(2))
    await both.ingest("book/x", Note(3, to="book/a"))
    await both.ingest("book/y", Note(4, to="book/a"))
    await world.leave("c")
    await world.start("x", Book("x"))
    epoch = await world.coordinator.epoch()
    reader = world.reader(epoch)
    assert reader.agents() == ("book/a", "book/b", "book/x", "book/y")
    assert sum(len(reader.unrouted(member.participant)) for member in reader.manifest.members) == 3
    if rollback:
        await world.coordinator.roll_back(epoch)
    await world.start("a", Book("a"))
    await world.has("a", 1, 2, 3)
    await world.start("y", Book("y"))
    await world.has("a", 1, 2, 3, 4)


async def test_input_held_by_a_leaving_agentless_participant_is_delivered_once(world):
    gate = await world.start("gate")
    await gate.ingest("book/a", Note(2))
    await world.leave("a")
    await gate.ingest("book/a", Note(3))
    await world.leave("gate")
    await world.start("a", Book("a"))
    await world.has("a", 1, 2, 3)
    await (await world.start("gate")).ingest("book/a", Note(4))
    await world.has("a", 1, 2, 3, 4)


async def test_after_a_rollback_a_member_with_agents_holds_the_messages_of_one_that_is_gone(world):
    await world.start("0-without-agents")
    await (await world.start("gate")).ingest("book/absent", Note(2))
    epoch = await world.coordinator.epoch()
    await world.leave("gate", keep_agents=False)
    await world.coordinator.roll_back(epoch)
    assert [name for name, participant in world.participants.items() if participant.statistics()["unrouted"]] == ["a"]


async def test_the_whole_cluster_leaves_at_once_and_comes_back(world):
    for number in range(2, 30):
        world.b.ingest_nowait("book/b", Note(number, to="book/a"))
    await asyncio.gather(world.leave("a", drain=False), world.leave("b", drain=False))
    await asyncio.gather(world.start("a", Book("a")), world.start("b", Book("b")))
    await world.has("a", *range(1, 30))
    assert world.state.incarnation == 1


@pytest.mark.parametrize("disk", ["disk", "new disk"])
async def test_a_rollback_to_the_last_epoch_replays_the_input_of_the_next_process(world, disk):
    for number in (2, 3, 4):
        await world.a.ingest("book/a", Note(number))
    await world.leave("a")
    await (await world.start("a", Book("a"), disk=disk)).ingest("book/a", Note(5))
    await world.coordinator.roll_back(world.state.committed)
    await world.has("a", 1, 2, 3, 4, 5)


async def test_a_rollback_to_before_the_handover_needs_a_host_and_loses_no_input(world):
    early = await world.coordinator.epoch()
    await world.a.ingest("book/a", Note(2))
    await world.leave("a")
    with pytest.raises(Refused, match="book/a"):
        await world.coordinator.roll_back(early)
    await world.start("a", Book("a"))
    await world.coordinator.roll_back(early)
    await world.has("a", 1, 2)


@pytest.mark.parametrize("world", ["turn"], indirect=True)
async def test_a_crash_right_after_the_deploy_is_recovered_from_the_log_and_a_new_charge_is_made(world):
    await world.a.ingest("book/a", Note(7, "charge"))
    await world.leave("a")
    again = await world.start("a", Negated("a"))
    await again.ingest("book/a", Note(2))
    await world.has("a", -1, -7, 2)
    await again._driver.turn_log.covered()
    await world.kill("a")
    third = await world.start("a", Negated("a"))
    await third.ingest("book/a", Note(7, "charge"))
    await world.has("a", -1, -7, 2, 7)
    assert third.agents[0].charged == [7]
    assert world.state.incarnation == 1


@pytest.mark.parametrize("world", ["turn"], indirect=True)
async def test_previous_process_message_does_not_count_on_the_new_channel(world):
    await world.a.ingest("book/b", Note(1, "slow"))
    await world.leave("a")
    again = await world.start("a", Book("a"))
    world.b.agents[0].go.set()
    await world.has("b", 1)
    await world.b._driver.turn_log.covered()
    await world.kill("b")
    await again.ingest("book/b", Note(2))
    await world.start("b", Book("b"))
    await world.has("b", 1, 2)
    assert world.state.incarnation == 1


async def test_a_fork_has_the_suspended_agents(world):
    await world.leave("a")
    epoch = await world.coordinator.epoch()
    target = MemoryStore(cluster_name("fork"))
    ensure_format(target, cluster_name("fork"))
    make_fork(world.store, epoch, KEYS, target, cluster_name("fork"), KEYS, identity="")
    assert EpochReader.open(target, epoch).state("book/a").fields["notes"] == [1]
    assert [report.findings for report in verify_all(target, KEYS)] == [()]


async def test_without_an_epoch_the_wait_ends_and_reports_the_consequences(world):
    await world.kill("b")
    with pytest.raises(TimeoutError, match=r"a has not left within 0\.2 s: no epoch has saved its agents"):
        await world.a.leave(timeout=0.2)

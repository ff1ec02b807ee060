"""What turns stream reaches the listeners of the call from outside."""

import pytest

from cleancut import simulate
from participant import (
    CallCancelled,
    Missed,
    Participant,
    Restarted,
)
from participant.testing import Cluster
from protocol.errors import LocalProtocolError
from protocol.limits import STREAM_BYTES_MAX
from tests.integration.in_process.messaging.streaming_agent import (
    HELD,
    RUNS,
    Tell,
    Teller,
    TellInThread,
    Word,
    fresh,
    gathered,
)

__all__ = ["fresh"]  # Imported fixtures.


def standing(items):
    shown = []
    for item in items:
        shown = [] if isinstance(item, Restarted) else [*shown, item]
    return shown


@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_items_come_in_order_while_the_turn_runs(tmp_path, durability):
    HELD.add("model")
    async with Participant(Teller("a"), folder=tmp_path, durability=durability) as team:
        stream = team.stream("teller/a", Tell("everywhere"), token="m1")
        with pytest.raises(LocalProtocolError, match="no reply yet"):
            _ = stream.reply
        expected = [Word("handler"), "model1", "model2", "once1", "once2", *["thread1", "thread2"] * 2]
        assert await gathered(stream, "model1") == [*expected, {"last": [1, b"\xff"]}]
        assert stream.reply == "done"
        assert await gathered(team.stream("teller/a", TellInThread())) == ["blocking", "thread1", "thread2", "last"]
    assert not [path for path in tmp_path.rglob("*") if path.is_file() and b"thread2" in path.read_bytes()]


async def test_a_listener_can_disconnect_join_late_and_resume(tmp_path):
    HELD.add("model")
    async with Cluster(Teller("a"), local=str(tmp_path)) as cluster:
        first = cluster.stream("teller/a", Tell("model"), token="m1")
        async for _ in first:
            break
        with pytest.raises(LocalProtocolError, match="would send its message again"):
            await gathered(first)
        late = cluster.stream("teller/a", Tell("model"), token="m1")
        assert await gathered(late, "model1") == ["model1", "model2"]
        rest = cluster.stream("teller/a", Tell("model"), token="m1", after=first.last_id)
        assert await gathered(rest) == ["model2"]
        assert rest.reply == "model"
        assert RUNS["model"] == 1

        await cluster.advance(600)
        await cluster.epoch()
        assert cluster.statistics()["stream_bytes"] == 0
        assert await gathered(cluster.stream("teller/a", Tell("model"), token="m1")) == [Missed(2)]
        with pytest.raises(ValueError, match="not a valid stream event id"):
            cluster.stream("teller/a", Tell("model"), after="7")


async def test_a_step_that_runs_again_voids_only_its_own_items():
    HELD.add("flaky")
    async with Cluster(Teller("a")) as cluster:
        items = await gathered(cluster.stream("teller/a", Tell("flaky_step"), timeout=None), "flaky1")
    assert [item for item in items if isinstance(item, Restarted)] == [Restarted("step words of teller/a runs again")]
    assert sorted(standing(items)) == ["before", "flaky1", "flaky2", "steady1", "steady2"]


async def test_a_turn_that_runs_again_voids_what_came_after_its_last_commit():
    HELD.add("turn")
    async with Cluster(Teller("a")) as cluster:
        items = await gathered(cluster.stream("teller/a", Tell("flaky_turn")), "void")
    assert items == ["committed", "void", Restarted("the turn of teller/a runs again"), "committed"]


async def test_a_thread_that_has_outlived_its_time_limit_streams_nothing(tmp_path):
    async with Participant(Teller("a"), folder=tmp_path) as team:
        assert await gathered(team.stream("teller/a", Tell("too_slow"))) == []


@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_items_go_up_a_chain_of_calls_and_a_crash_is_reported(tmp_path, durability):
    HELD.add("model")
    groups = [Teller("a"), Teller("b")], Teller("c"), Teller("d")
    async with Cluster(*groups, durability=durability, local=str(tmp_path)) as cluster:
        items = []
        stream = cluster.stream("teller/a", Tell("model", ("teller/b", "teller/c", "teller/d")), timeout=None)
        async for item in stream:
            items.append(item)
            if item == "model1" and RUNS["model"] == 1:
                await cluster.crash(cluster.participant_of("teller/d").id)
                await (cluster.resume() if durability == "turn" else cluster.restore())
            elif item == "model1":
                HELD.clear()
    assert any(isinstance(item, Restarted) for item in items)
    there, back = ([f"teller/{name} {what}" for name in "abc"] for what in ("calls", "has it"))
    assert standing(items) == [*there, "model1", "model2", *back[::-1]]
    assert stream.reply == "model"


async def test_a_cancelled_turn_ends_its_stream_with_the_error():
    HELD.add("model")
    async with Cluster(Teller("a")) as cluster:
        items = aiter(cluster.stream("teller/a", Tell("model"), timeout=None))
        assert await anext(items) == "model1"
        await cluster.cancel("teller/a")
        with pytest.raises(CallCancelled):
            await anext(items)


async def test_a_stream_is_bounded_and_says_what_is_left_out():
    async with Cluster(Teller("a")) as cluster:
        missed, *items, large = await gathered(cluster.stream("teller/a", Tell("flood")))
        assert cluster.statistics()["stream_bytes"] <= STREAM_BYTES_MAX
    assert [item[0] for item in items] == list(range(missed.count, 3_000))
    assert large == Missed(1)


async def test_a_question_has_the_token_of_the_input_that_began_the_chain(tmp_path):
    async with Cluster(Teller("a"), Teller("b"), local=str(tmp_path)) as cluster:
        await cluster.send("teller/a", Tell("asks", ("teller/b",)), token="m1")
        await cluster.idle()
        await cluster.epoch()
        await cluster.crash(cluster.participant_of("teller/b").id)
        await cluster.restore()
        await cluster.idle()
        assert [(question.agent, question.input_token) for question in cluster.questions()] == [("teller/b", "m1")]
        assert cluster.statistics()["stream_bytes"] == 0


async def test_an_on_demand_agent_streams_when_it_begins_and_when_it_wakes():
    async with Cluster(hosts=[Teller], idle_after=1) as cluster:
        for _ in range(2):
            assert await gathered(cluster.stream("teller/new", Tell("model"))) == ["model1", "model2"]
            for _ in range(3):
                await cluster.advance(5)
                await cluster.epoch()
            assert cluster.statistics()["agents_asleep"] == 1


def test_agents_that_stream_run_in_the_simulator():
    simulate(lambda: [Teller("a"), Teller("b")], start=[("teller/a", Tell("at_once", ("teller/b",)))], seeds=range(2))
    assert RUNS["at once"] >= 2

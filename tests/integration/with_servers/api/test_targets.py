"""Messages to agents that are not there, and of types that nobody has named."""

from __future__ import annotations

import logging
from typing import Any

import pytest

from participant import Agent, Context, DeadLetter, Retry, Stop, handler
from participant.agents.failures.policies import Backoff
from participant.testing import Cluster
from protocol.errors import IllegalName, Overloaded, Refused
from tests.integration.with_servers.api.forwarding_agents import Archive, Clerk, Forward, Note, Page
from tests.support.clusters.operator_world import shop
from tests.support.waiting import until


async def test_a_handler_can_catch_the_refusal_of_an_unknown_kind_or_an_impossible_name():
    caught = []

    class Careful(Agent, kind="careful"):
        @handler
        def on_forward(self, ctx: Context, forward: Forward) -> None:
            try:
                ctx.send(forward.to, Note(""))
            except (Refused, IllegalName) as error:
                caught.append(str(error))

    async with Cluster(Careful("a"), Archive("main")) as cluster:
        for target in ("archiv/main", "archive", "archive/mian"):
            await cluster.send("careful/a", Forward(target))
        await cluster.idle()
        unknown, impossible = caught
        assert "careful/a cannot send to archiv/main" in unknown
        assert "Known kinds: archive, careful" in unknown
        assert "'archive' is not allowed" in impossible
        assert cluster.statistics()["unrouted"] == 1


async def test_a_turn_that_sends_to_a_kind_that_never_comes_ends_as_a_dead_letter():
    clerk = Clerk("a")
    async with Cluster(clerk) as cluster:
        await cluster.send("clerk/a", Forward("archive/main"))
        await cluster.advance(600)
        assert not cluster.dead_letters
        await cluster.advance(600)
        assert "cannot send to archive/main" in cluster.dead_letters[0].reason
        assert clerk.done == 0


async def test_listed_message_types_and_on_start_sends_wait_for_an_unhosted_kind():
    class Starter(Agent, kind="starter"):
        async def on_start(self, ctx: Context) -> None:
            ctx.send("archive/main", Page([1]))

    async with Cluster(Clerk("a"), Starter("a"), messages=[Note]) as cluster:
        await cluster.send("clerk/a", Forward("archive/main", "x"))
        await cluster.idle()
        assert (await cluster.epoch()).messages() == [Note("x"), Page([1])]


async def test_participants_start_in_any_order_regardless_of_the_failure_policy(tmp_path, monkeypatch):
    # With such pauses, only the new topology can bring the next attempt.
    monkeypatch.setattr(
        "participant.agents.failures.policies.DEFAULT_RETRY", Retry(backoff=Backoff(first=600, maximum=600))
    )
    policies = DeadLetter(), Stop(), Retry(attempts=1), Retry(order="sender")
    clerks: list[Any] = [Clerk(str(number)) for number in range(len(policies))]
    for clerk, policy in zip(clerks, policies, strict=True):
        clerk.failure = policy
    archive = Archive("main")
    async with shop(tmp_path) as world:
        early = await world.join("early", *clerks)
        for clerk in clerks:
            for text in "12":
                await early.ingest(clerk.id, Forward("archive/main", f"{clerk.id} {text}"))
        await until(lambda: len(early.retrying) == 4, "all are refused")
        await world.join("taker", takes=[Archive])
        await until(lambda: all(clerk.done == 2 for clerk in clerks), "a kind that is only taken counts")
        await world.join("late", archive)
        await until(lambda: len(archive.texts) == 8, "all arrive")
        for clerk in clerks:
            assert [text[-1] for text in archive.texts if text.startswith(clerk.id)] == ["1", "2"]


async def test_a_full_queue_refuses_turns_and_loses_nothing(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("participant.machine.router.UNROUTED_MESSAGES_MAX", 3)
    monkeypatch.setattr("participant.runtime.shared.alerts.MISSING_AGENT_NS", 0)
    caplog.set_level(logging.WARNING)
    late = Archive("late")
    async with shop(tmp_path) as world:
        early = await world.join("early", Clerk("a"), Archive("main"))
        await early.ingest("clerk/a", Forward("archive/late", "first", times=5))
        await until(lambda: "archive/late until a participant hosts it: sent by clerk/a" in caplog.text, "the log")
        await early.ingest("clerk/a", Forward("archive/late", "second"))
        await until(lambda: early.retrying, "the turn is refused")
        await world.join("late", late)
        await until(lambda: late.texts == ["first"] * 5 + ["second"], "all arrive")


async def test_messages_that_are_held_up_block_input_only_for_their_agent(tmp_path, monkeypatch):
    archive = Archive("main")
    text = "x" * 12_000
    async with shop(tmp_path) as world:
        one = await world.join("one", Clerk("a"), Clerk("b"), archive, in_flight_bytes_max=10_000)
        await one.ingest("clerk/a", Forward("archive/mian", text))
        await one.wait_idle()
        await one.ingest("clerk/b", Forward("archiv/main", text))
        await until(lambda: one.retrying, "the turn is refused")
        with pytest.raises(Overloaded, match="wait for archive/mian, which nobody hosts"):
            await one.ingest("archive/mian", Note(""))
        with pytest.raises(Overloaded, match="wait for clerk/b"):
            await one.ingest("clerk/b", Forward("archive/main"))
        await one.ingest("clerk/a", Forward("archive/main", "passes"))
        await until(lambda: archive.texts == ["passes"], "other input continues")

        monkeypatch.setattr("participant.runtime.api.ingress.backpressure.UNROUTED_BYTES_MAX", 0)
        await one.ingest("archive/other", Note(text))
        await one.wait_idle()
        with pytest.raises(Overloaded, match="see `cleancut doctor`"):
            await one.ingest("archive/main", Note("memory has its limit"))


async def test_what_waits_for_a_participant_that_is_down_blocks_input_only_for_its_agents(tmp_path):
    archive = Archive("near")
    # Without recovery the leader would take a lost member out of the topology at once.
    async with shop(tmp_path, durability="turn", recovery="auto") as world:
        front = await world.join("front", Clerk("a"), archive, durability="turn", in_flight_bytes_max=10_000)
        await world.join("back", Archive("far"), durability="turn")
        await until(lambda: front.statistics()["peers_connected"] == 1, "they are connected")
        await world.crash("back")
        await until(lambda: front.statistics()["peers_connected"] == 0, "the connection is lost")
        await front.ingest("archive/far", Note("x" * 12_000))
        with pytest.raises(Overloaded, match="wait for back, an unreachable participant"):
            await front.ingest("archive/far", Note(""))
        await front.ingest("archive/near", Note("passes"))
        await until(lambda: archive.texts == ["passes"], "other input continues")


@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_input_of_a_type_that_is_not_handled_here_arrives_once_over_a_restart(tmp_path, durability):
    archive = Archive("main")
    inputs = {"a": Note("a"), "b": Page([Note("b"), Note("c")]), "c": Page([])}
    async with shop(tmp_path, durability=durability, recovery="auto") as world:
        await world.join("back", archive, durability=durability)
        for _ in range(2):
            if "front" in world.participants:
                await world.crash("front")
            front = await world.join("front", Clerk("a"), durability=durability)
            for token, message in inputs.items():
                await front.ingest("archive/main", message, token=token)
        await front.ingest("archive/main", Note("end"))
        await until(lambda: "end" in archive.texts, "the last one arrives")
        assert archive.texts == ["a", "b+c", "", "end"]


async def test_limits_refuse_input_but_no_turn_for_an_agent_whose_participant_has_left(tmp_path, monkeypatch):
    for module in ("machine.router", "runtime.api.ingress.backpressure"):
        monkeypatch.setattr(f"participant.{module}.UNROUTED_MESSAGES_MAX", 2)
    clerk = Clerk("a")
    again = Archive("main")
    async with shop(tmp_path, recovery="auto") as world:
        front = await world.join("front", clerk)
        await (await world.join("back", Archive("main"))).leave()
        await world.stacks.pop("back").aclose()
        for _ in range(4):
            await front.ingest("clerk/a", Forward("archive/main", "x"))
        await until(lambda: clerk.done == 4, "no turn is refused")
        with pytest.raises(Overloaded, match="nobody hosts archive/main, and 4 messages"):
            await front.ingest("archive/main", Note("y"))
        await world.join("back", again)
        await until(lambda: again.texts == ["x"] * 4, "all arrive")

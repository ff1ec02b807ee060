"""`Client` and `BlockingClient`, beside a program with one folder and beside a cluster."""

import asyncio
import inspect
import signal
import socket
import subprocess
import sys
from annotationlib import Format
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest

from cleancut import (
    AnswerResult,
    BlockingClient,
    CallCancelled,
    CallFailed,
    CallTimeout,
    Client,
    ConfigError,
    Participant,
    Refused,
    Restarted,
    Unsavable,
)
from protocol.system.open_files import raise_limit
from tests.support.clusters.cli_cluster import ROOT, CliCluster
from tests.support.clusters.operator_world import Buyer, shop
from tests.support.programs.client_program import History, Refund, Say, Speak, Talker, TooLong, Utterance
from tests.support.waiting import block_until, until

HELLO = Utterance(1, "hello")
WORLD = Utterance(2, "world")
PROGRAM = [sys.executable, "-m", "tests.support.programs.client_program"]


@contextmanager
def program(folder):
    """It ends with a kill."""
    with subprocess.Popen([*PROGRAM, str(folder)], cwd=ROOT, stdout=subprocess.DEVNULL) as child:
        try:
            yield child
        finally:
            child.kill()


async def everything(team, gate):
    assert await team.call("talker/ann", Say("hi"), token="t1") == Utterance(1, "hi")
    assert await team.call("talker/ann", Say("hi"), token="t1", answer=dict) == {"number": 1, "text": "hi"}
    taken = [await team.ingest("talker/ann", Say("ho"), token=token) for token in ("t2", "t2", "")]
    assert [entry.duplicate for entry in taken] == [False, True, False]
    await team.ingest("talker/bob", Say("later"), token="t4", call=True)
    assert await team.call("talker/bob", Say("later"), token="t4") == Utterance(1, "later")
    with pytest.raises(Refused, match="as a read and keeps no reply"):
        await team.ingest("talker/bob", History(), call=True)
    with pytest.raises(TooLong, match="too long") as rejected:
        await team.call("talker/ann", Say("x" * 41))
    assert rejected.value.limit == 40
    with pytest.raises(CallFailed, match="no model"):
        await team.call("talker/ann", Say("fail"), token="t3")
    assert "no model" in (await team.ingest("talker/ann", Say("fail"), token="t3")).dead_letter
    with pytest.raises(CallFailed, match="cannot be read"):
        await team.call("talker/ann", History(fails=True))
    for agent, token, code in (("talker/ann", "t1", "token-conflict"), ("nobody/ann", "", "no-agent")):
        with pytest.raises(Refused) as refused:
            await team.call(agent, Say("other"), token=token)
        assert refused.value.code == code

    first = team.stream("talker/ann", Speak(str(gate)), token="s1")
    async with asyncio.timeout(60):
        items = aiter(first)
        assert await anext(items) == HELLO
        await items.aclose()
        assert [history_line.text for history_line in await team.call("talker/ann", History())] == ["hi", "ho", "ho"]
        with pytest.raises(Refused, match="busy"):
            await team.call("talker/ann", Say("me too"), when_busy="refuse")
        with pytest.raises(CallTimeout, match="same token"):
            await team.call("talker/ann", Speak(str(gate)), token="s1", timeout=0.1)
        gate.touch()
        second = team.stream("talker/ann", Speak(str(gate)), token="s1", after=first.last_id)
        assert [item async for item in second] == [WORLD]
        assert second.reply == "hello world"
        read = team.stream("talker/new", History())
        assert [item async for item in read] == []
        assert read.reply == []
        with pytest.raises(TooLong):
            await anext(aiter(team.stream("talker/ann", Say("x" * 41))))
        items = aiter(team.stream("talker/ann", Speak("never")))
        assert await anext(items) == HELLO
        assert await team.cancel("talker/ann")
        with pytest.raises(CallCancelled):
            await anext(items)
    assert not await team.cancel("talker/ann")

    refunds = {name: asyncio.create_task(team.call(f"talker/{name}", Refund(), token=name)) for name in "abc"}

    async def asked():
        found = {question.input_token: question for question in await team.questions()}
        return found.keys() == refunds.keys() and found

    questions = await until(asked)
    (only,) = await team.questions("talker/b")
    assert only.token == questions["b"].token
    assert only.question == {"refund": "talker/b"}
    assert only.expires_in is None
    with pytest.raises(Unsavable, match=r"must be|is missing"):
        await team.answer(only.token, "yes")
    results = [await team.answer(only.token, line) for line in (HELLO, HELLO, WORLD)]
    assert results == [AnswerResult.TAKEN, AnswerResult.DUPLICATE, AnswerResult.DUPLICATE]
    assert await refunds.pop("b") == HELLO
    assert await team.cancel("talker/a", "a")
    assert await team.call("talker/c", Say("instead"), when_busy="cancel") == Utterance(1, "instead")
    assert [type(result) for result in await asyncio.gather(*refunds.values(), return_exceptions=True)] == [
        CallCancelled
    ] * 2
    for token in ("0" * 32, "../x"):
        with pytest.raises(Refused, match="no question"):
            await team.answer(token, HELLO)


async def test_a_client_does_everything_with_a_program_that_starts_after_it(tmp_path):
    folder = tmp_path / ("long" * 30)  # too long for the address of a socket
    async with Client(folder=folder) as team:
        with pytest.raises(CallTimeout, match="no program has started in"):
            await team.call("talker/ann", Say("hi"), timeout=0.1)
        early = asyncio.create_task(team.call("talker/early", Say("hi")))
        async with Participant(hosts=[Talker], folder=folder):
            assert await early == Utterance(1, "hi")
            await everything(team, tmp_path / "gate")
        await team.close()
        with pytest.raises(Refused, match="is not running") as refused:
            await team.ingest("talker/ann", Say("hi"), timeout=0.1)
        assert refused.value.code == "not-reached"


async def test_a_client_does_everything_with_addresses_and_a_token(tmp_path):
    async with shop(tmp_path, 3, durability="turn", recovery="auto") as world:
        addresses = [coordinator.http for coordinator in world.made.coordinators]
        async with Client(coordinators=addresses, token=world.made.keys.token("operator")) as team:
            early = asyncio.create_task(team.call("talker/early", Say("hi")))
            for name in ("p1", "p2"):
                await world.join(name, hosts=[Talker], durability="turn")
            assert await early == Utterance(1, "hi")
            await everything(team, tmp_path / "gate")

            await world.join("p3", Buyer("away"), durability="turn")
            await world.participants["p3"].leave()
            with pytest.raises(Refused, match=r"p3: it has left|no answer after"):
                await team.questions(timeout=0.5)
            assert await team.questions(partial=True) == ()
        for token, code in (("ct1.wrong", "wrong-token"), (world.made.keys.token("viewer"), "wrong-role")):
            async with Client(coordinators=",".join(addresses), token=token) as team:
                with pytest.raises(Refused) as refused:
                    await team.call("talker/ann", Say("hi"))
                assert refused.value.code == code


@pytest.mark.thorough
async def test_hundreds_of_streams_and_calls_wait_at_once_and_block_no_other(tmp_path):
    folder = tmp_path / "chat"
    gate = tmp_path / "gate"
    begun = []

    async def listen(number):
        stream = team.stream(f"talker/s{number}", Speak(str(gate)))
        async for item in stream:
            begun.append(item)  # noqa: PERF401 - the test looks meanwhile
        return stream.reply

    raise_limit(2_048)
    with program(folder):
        async with Client(folder=folder) as team:
            calls = (team.call(f"talker/c{number}", Speak(str(gate)), timeout=None) for number in range(300))
            waiting = asyncio.gather(*map(listen, range(300)), *calls)
            await until(lambda: len(begun) == 300, seconds=100)
            assert await team.call("talker/other", Say("hi")) == Utterance(1, "hi")
            gate.touch()
            assert await waiting == ["hello world"] * 600
    assert begun == [HELLO] * 300 + [WORLD] * 300


def test_threads_share_a_blocking_client_through_a_kill_of_the_program(tmp_path):
    folder = tmp_path / "chat"
    gate = tmp_path / "gate"
    with ThreadPoolExecutor(8) as pool, BlockingClient(folder=folder) as team:
        stream = team.stream("talker/ann", Speak(str(gate)), token="s1")
        items = iter(stream)
        with program(folder):
            assert next(items) == HELLO
            refund = pool.submit(team.call, "talker/cy", Refund(), token="r1")
            block_until(team.questions)
            calls = [pool.submit(team.call, "talker/bob", Say(str(number))) for number in range(100)]
            calls[10].result()
        with program(folder):
            assert {open_question.input_token for open_question in team.questions(timeout=None)} <= {"r1"}
            assert type(next(items)) is Restarted
            assert next(items) == HELLO
            gate.touch()
            assert list(items) == [WORLD]
            assert stream.reply == "hello world"
            lines = sorted((call.result() for call in calls), key=lambda line: line.number)
            assert team.call("talker/bob", History()) == lines
            (question,) = block_until(
                lambda: [open_question for open_question in team.questions() if open_question.input_token == "r1"]
            )
            assert team.answer(question.token, WORLD) is AnswerResult.TAKEN
            assert refund.result() == WORLD

            again = team.stream("talker/ann", Speak(str(gate)), token="s2")
            assert next(iter(again)) == HELLO
            assert list(team.stream("talker/ann", Speak(str(gate)), token="s2", after=again.last_id)) == [WORLD]
            with pytest.raises(TooLong):
                list(team.stream("talker/ann", Say("x" * 41)))

            waiting = pool.submit(team.call, "talker/cy", Refund())
            block_until(team.questions)
            team.close()
            with pytest.raises(Refused, match="closed meanwhile"):
                waiting.result()
            assert team.cancel("talker/cy")


@pytest.mark.thorough
def test_streams_and_calls_continue_when_the_leader_is_killed_and_then_all_coordinators(tmp_path):
    folder = tmp_path / "cluster"
    gate = tmp_path / "gate"
    with (
        closing(CliCluster(folder, 3, "--https", "--durability", "turn")) as cluster,
        BlockingClient(folder=folder) as team,
        BlockingClient(folder=folder, direct=False) as indirect,
    ):
        for name in ("c1", "c2", "c3"):
            cluster.start(name)
        with program(folder):
            stream = indirect.stream("talker/ann", Speak(str(gate)), timeout=120)
            items = iter(stream)
            assert next(items) == HELLO
            assert team.call("talker/bob", Say("before")) == Utterance(1, "before")
            cluster.end(block_until(lambda: cluster.document("status")["leader"]), signal.SIGKILL)
            assert team.call("talker/bob", Say("election"), token="e") == Utterance(2, "election")
            gate.touch()
            assert list(items)[-1] == WORLD
            assert stream.reply == "hello world"
            assert indirect.call("talker/bob", Say("election"), token="e") == Utterance(2, "election")

            cluster.close()
            assert team.call("talker/bob", Say("alone")) == Utterance(3, "alone")
            assert not team.ingest("talker/bob", Say("input")).duplicate
            stream = team.stream("talker/cy", Speak(str(gate)), timeout=120)
            assert list(stream) == [HELLO, WORLD]
            assert stream.reply == "hello world"
            assert team.call("talker/bob", History())[2] == Utterance(3, "alone")


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({}, "folder: missing"),
        ({"coordinators": ["127.0.0.1:1"]}, "keys token operator"),
        ({"coordinators": ["127.0.0.1:1"], "token": "a\nb"}, "keys token operator"),
        ({"coordinators": ["nowhere"], "token": "t"}, "coordinators"),
    ],
)
def test_invalid_settings_are_reported(settings, said):
    with pytest.raises(ConfigError, match=said):
        Client(**settings)


def test_participants_and_clients_take_the_same_arguments():
    def arguments(cls, method):
        found = inspect.signature(getattr(cls, method)).parameters.values()
        # Only a client can wait for a program that is not running, so only it needs a limit everywhere.
        unlimited = method in {"ingest", "cancel", "questions", "answer"}
        return [
            (
                parameter.name,
                parameter.kind,
                unlimited if parameter.name == "timeout" and unlimited else parameter.default,
            )
            for parameter in found
            if parameter.name != "typed"
        ]

    methods = {name for name in vars(Client) if not name.startswith("_")} - {"close"}
    assert len(methods) >= 7
    # A participant offers these methods, and the typed form of the others, through `Participant.client`.
    bulk = {"cancel_tasks", "retry_tasks", "forget_agents", "erase_agents"}
    exits = {"blocked_turns", "accept_code", "end_turns"}
    client_only = {"agents", "total", "follow", "tasks", "start", "workflow", "workflows", *bulk, *exits}
    for method in methods:
        if method not in client_only:
            assert arguments(Participant, method) == arguments(Client, method), method
        blocking = inspect.signature(getattr(BlockingClient, method), annotation_format=Format.STRING)
        assert inspect.signature(getattr(Client, method)).parameters == blocking.parameters, method


async def test_the_arguments_of_a_client_work_at_a_participant(tmp_path):
    async with Participant(hosts=[Talker], folder=tmp_path) as host:
        await host.ingest("talker/ann", Say("hi"), token="t", call=True, timeout=30)
        assert await host.call("talker/ann", Say("hi"), token="t") == Utterance(1, "hi")
        with pytest.raises(Refused, match="as a read and keeps no reply"):
            await host.ingest("talker/ann", History(), call=True)
        for agent in ("talker/ann", "talker/bob"):
            await host.ingest(agent, Refund())
        await until(lambda: len(host.questions()) == 2)
        (question,) = host.questions("talker/bob", partial=True, timeout=1)
        assert question.agent == "talker/bob"
        assert await host.answer(question.token, HELLO, timeout=30) is AnswerResult.TAKEN
        assert await host.cancel("talker/ann", timeout=30)


async def test_a_participant_that_is_no_member_gives_up_when_the_time_is_over(tmp_path):
    place = {
        "id": "a",
        "cluster": "a",
        "store": "memory:no-member",
        "secret": bytes(range(32)),
        "durability": "epoch",
    }
    with socket.create_server(("127.0.0.1", 0)) as silent:
        coordinators = [f"127.0.0.1:{silent.getsockname()[1]}"]
        async with Participant(hosts=[Talker], coordinators=coordinators, local=str(tmp_path / "a"), **place) as host:
            for work in (host.ingest("talker/a", Say("hi"), timeout=0.05), host.cancel("talker/a", timeout=0.05)):
                with pytest.raises(Refused, match=r"no answer after 0\.05 s") as refused:
                    await work
                assert refused.value.code == "unknown-outcome"

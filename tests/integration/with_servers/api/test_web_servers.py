"""Real web servers as clients of a program with one folder, and a participant that is used as web servers use it."""

import asyncio
import multiprocessing
import os
import socket
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest

from cleancut import AnswerResult, BlockingClient, Client, ConfigError, Participant, Refused
from protocol.keys import ClusterKeys, read_secret
from tests.integration.coordinators import CLUSTER, cluster
from tests.support.clusters.cli_cluster import ROOT
from tests.support.programs.client_program import History, Refund, Say, Talker, Utterance
from tests.support.waiting import until

GUNICORN = ("gunicorn", "--no-control-socket", "--timeout", "120", "--workers", "2", "--bind", "fd://{}")
SERVERS = {
    "uvicorn": (
        "uvicorn",
        "--workers",
        "4",
        "--lifespan",
        "off",
        "--no-access-log",
        "--timeout-worker-healthcheck",
        "120",
        "--fd",
        "{}",
        "tests.support.programs.web_apps:asgi",
    ),
    "flask": (*GUNICORN, "--preload", "--threads", "4", "tests.support.programs.web_apps:with_flask()"),
    "django": (*GUNICORN, "tests.support.programs.web_apps:with_django()"),
}


@pytest.mark.thorough(but=["uvicorn"])
@pytest.mark.parametrize("name", SERVERS)
async def test_the_workers_of_a_web_server_outlive_a_restart_of_the_program(tmp_path, name):
    def get(number):
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/{number}", timeout=100) as response:
            return int(response.read())

    with socket.create_server(("127.0.0.1", 0)) as listening, ThreadPoolExecutor(8) as pool:
        port = listening.getsockname()[1]
        log = tmp_path / "server.log"
        with log.open("w") as errors:
            server = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", *(word.format(listening.fileno()) for word in SERVERS[name])),
                cwd=ROOT,
                env=os.environ | {"CHAT_FOLDER": str(tmp_path / "chat")},
                pass_fds=[listening.fileno()],
                stderr=errors,
                stdin=subprocess.DEVNULL,
            )
        try:
            numbers = []
            for _ in range(2):
                asked = asyncio.gather(*(asyncio.wrap_future(pool.submit(get, number)) for number in range(16)))
                async with Participant(hosts=[Talker], folder=tmp_path / "chat"):
                    numbers += await asked
        finally:
            server.terminate()
            await server.wait()
    assert sorted(numbers) == list(range(1, 33))
    assert not any(word in log.read_text() for word in ("Traceback", "Unclosed", "destroyed")), log.read_text()


async def run_program(name, argument):
    command = [sys.executable, "-m", f"tests.support.programs.{name}", str(argument)]
    ended = await asyncio.to_thread(subprocess.run, command, cwd=ROOT, capture_output=True, text=True, timeout=100)
    assert ended.returncode == 0, ended.stderr
    assert "Traceback" not in ended.stderr, ended.stderr


async def test_under_gevent_a_blocking_client_blocks_no_greenlet_and_hides_its_event_loop(tmp_path):
    async with Participant(hosts=[Talker], folder=tmp_path):
        await run_program("gevent_program", tmp_path)


async def test_django_gets_new_connections_in_steps_handlers_and_reads(postgres):
    await run_program("django_program", postgres.port)


async def test_another_thread_gets_all_events_until_the_end(tmp_path):
    async def listen():
        async for event in host.events():
            seen.append(type(event).__name__)  # noqa: PERF401 - the test watches it grow

    seen = []
    async with Participant(hosts=[Talker], folder=tmp_path) as host:
        listening = asyncio.ensure_future(asyncio.to_thread(asyncio.run, asyncio.wait_for(listen(), 60)))
        await until(lambda: seen)
        await host.ingest("talker/a", Refund(timeout=0.5))
        await until(lambda: "QuestionAsked" in seen)
        await host.abort()
    await asyncio.wait_for(listening, 20)


def test_a_program_may_use_its_participant_while_the_loop_stands_still(tmp_path):
    host = Participant(hosts=[Talker], folder=tmp_path)
    with asyncio.Runner() as runner:
        runner.run(host.__aenter__())
        try:
            runner.run(host.ingest("talker/a", Say("first")))
            assert runner.run(host.call("talker/a", Say("second"))) == Utterance(2, "second")
        finally:
            runner.run(host.__aexit__(None, None, None))
    asyncio.run(host.wait_member())


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
async def test_participant_calls_from_another_loop_work_or_suggest_the_client(tmp_path):
    def in_a_thread():
        assert asyncio.run(host.call("talker/a", Say("hi"))) == Utterance(1, "hi")
        asyncio.run(host.ingest("talker/c", Say("c"), token="t"))
        with pytest.raises(Refused, match="token"):
            asyncio.run(host.ingest("talker/b", Say("b"), token="t"))
        with pytest.raises(Refused, match="BlockingClient"):
            host.stream("talker/a", Say("hi"))
        with pytest.raises(Refused, match="unconfirmed-input"):
            host.ingest_nowait("talker/d", Say("refused"))
        assert asyncio.run(host.call("talker/d", Say("first"))) == Utterance(1, "first")

    def in_a_child():
        nowait = lambda: host.ingest_nowait("talker/a", Say("hi"))  # noqa: E731
        for use in (host.questions, nowait, lambda: asyncio.run(host.call("talker/a", Say("hi")))):
            with pytest.raises(Refused, match=r"before a fork\. Use a Client"):
                use()
        asyncio.run(host.__aexit__(None, None, None))
        assert team.call("talker/child", Say("hi")) == Utterance(1, "hi")
        team.close()

    with BlockingClient(folder=tmp_path) as team:
        async with Participant(hosts=[Talker], folder=tmp_path) as host:
            await asyncio.to_thread(in_a_thread)
            assert await asyncio.to_thread(team.call, "talker/child", History()) == []
            child = multiprocessing.get_context("fork").Process(target=in_a_child)
            child.start()
            await until(lambda: child.exitcode is not None, seconds=60)
            assert child.exitcode == 0
            child.close()
            assert await asyncio.to_thread(team.call, "talker/child", History()) == [Utterance(1, "hi")]
            with pytest.raises(ConfigError, match=r"in use by .* Client\(folder="):
                await Participant(hosts=[Talker], folder=tmp_path).__aenter__()


async def test_a_program_with_one_folder_offers_the_api_on_a_port(tmp_path):
    async with Participant(hosts=[Talker], folder=tmp_path / "a", http="127.0.0.1:0") as host:
        keys = ClusterKeys.from_secret(read_secret(tmp_path / "a" / "cluster.secret"))
        async with Client(coordinators=[host.http_address], token=keys.token("operator")) as team:
            await team.ingest("talker/a", Refund())
            (question,) = await until(team.questions)
            assert await team.answer(question.token, Utterance(1, "yes")) is AnswerResult.TAKEN
        assert await Client(folder=tmp_path / "a").call("talker/a", Say("hi")) == Utterance(1, "hi")

        place = {"cluster": "a", "store": "memory:a", "secret_file": str(tmp_path / "a" / "cluster.secret")}
        with pytest.raises(Refused, match="in folder mode"):
            await Participant(id="other", coordinators=[host.http_address], **place).run()
        with pytest.raises(ConfigError, match="the coordinators offer"):
            Participant(id="other", http="127.0.0.1:0", **place)
        for address, said in ((host.http_address, "in use"), ("0.0.0.0:0", "allow_plain_http")):
            with pytest.raises(ConfigError, match=said):
                await Participant(hosts=[Talker], folder=tmp_path / "b", http=address).__aenter__()
    async with Participant(hosts=[Talker], folder=tmp_path / "a", http=host.http_address):
        pass  # the port is free again


@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_exiting_async_with_causes_no_rollback(tmp_path, durability):
    async with cluster(tmp_path, 1, durability=durability, recovery="auto") as made:
        place = {"cluster": CLUSTER, "coordinators": [made.c1.http], "store": made.store_url, "durability": durability}
        place |= {"secret_file": str(made.secret_file), "local": str(tmp_path / "local")}

        async def visit(text):
            async with Participant(Talker("a"), id="host", **place) as host:
                await host.wait_member()
                async with Participant(id="gate", **place) as gate:
                    await gate.wait_member()
                    await gate.ingest("talker/a", Say(text))
                raise OSError(text)

        for text in ("one", "two"):
            with pytest.raises(OSError, match=text):
                await visit(text)
            assert {participant["state"] for participant in (await made.get("/v1/participants"))["participants"]} == {
                "left"
            }
        async with Participant(Talker("a"), id="host", **place) as host:
            assert await host.call("talker/a", Say("three")) == Utterance(3, "three")
            assert host.incarnation == 1
            await host.abort()
        await until(lambda: is_lost(made))


async def is_lost(made):
    return "lost" in {participant["state"] for participant in (await made.get("/v1/participants"))["participants"]}

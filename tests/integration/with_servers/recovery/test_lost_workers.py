"""Workers of one database are killed, frozen and crashed.

Nothing that was answered is undone, and no pause ends a process.
"""

import asyncio
import signal
from functools import partial

import pytest

from cleancut import CallFailed, CallTimeout, Client, Context, Participant, handler
from participant.sinks.file import FileSink
from protocol.errors import ConfigError, FencedError, Overloaded
from simulations.processes.demo.ports import free_ports
from tests.support.clusters.workers import PATIENCE, SHORT_SILENCE
from tests.support.programs.troubled_worker import Counter, Crash, Desk, Draw, Wait
from tests.support.programs.worker_program import Add, Pass, Where
from tests.support.waiting import block_until, until

pytestmark = pytest.mark.timeout(3 * PATIENCE)


@pytest.fixture
def start(workers):
    return partial(workers.start, program="tests.support.programs.troubled_worker")


def test_a_frozen_leader_is_replaced_and_joins_again_with_the_call_that_it_had(workers, start):
    (first,) = start(desks=["main"], env=SHORT_SILENCE)
    (second,) = start(desks=["main"])
    assert second.call("desk/main", Add()) == 1
    drawn = first.call("desk/main", Draw(), "t")
    first.process.send_signal(signal.SIGSTOP)
    first.ask("desk/main", Add())
    assert second.call("desk/main", Where()) == second.process.pid
    first.process.send_signal(signal.SIGCONT)
    assert first.reply() == 2
    assert second.stop() == 0
    assert first.call("desk/main", Draw(), "t") == drawn
    assert first.call("desk/main", Add()) == 3
    assert workers.ledger.state.incarnation == 1
    assert first.stop() == 0


@pytest.mark.thorough
def test_a_worker_rejoins_on_its_fixed_ports_while_a_thread_of_its_old_session_runs(workers, start, tmp_path):
    file = tmp_path / "waits"
    (listen, http) = (f"127.0.0.1:{port}" for port in free_ports(2))
    (leader,) = start(env=SHORT_SILENCE)
    (paused,) = start(desks=["main"], listen=listen, http=http, local=str(tmp_path / "local"))
    paused.ask("desk/main", Wait(str(file)))
    block_until(file.exists)
    paused.process.send_signal(signal.SIGSTOP)
    block_until(lambda: str(leader.process.pid) in file.read_text().split())
    paused.process.send_signal(signal.SIGCONT)
    assert paused.call("counter/a", Add()) == 1
    file.unlink()
    assert paused.reply() == "done"
    members = workers.api("/v1/topology?fresh=1", at=f"http://{http}")["members"]
    assert any(listen in member["address"] and member["id"] != paused.id for member in members)


@pytest.mark.thorough
@pytest.mark.parametrize("count", [1, 3])
def test_all_workers_are_killed_right_after_their_first_answers(workers, start, count):
    old = start(count)
    drawn = [old[0].call(f"counter/{number}", Draw(), f"t{number}") for number in range(count)]
    for worker in old:
        worker.kill()
    new = start(count)
    assert [new[0].call(f"counter/{number}", Draw(), f"t{number}") for number in range(count)] == drawn
    assert workers.ledger.state.incarnation == 1


@pytest.mark.thorough(but=[1])
@pytest.mark.parametrize("incarnation", [1, 2])
def test_a_worker_that_dies_with_agents_before_its_log_begins_costs_no_rollback(workers, start, incarnation):
    (staying,) = start()
    (dying,) = start(desks=["new"], dies_in=incarnation, wait=incarnation > 1)
    if incarnation > 1:
        assert staying.call("desk/new", Add()) == 1
        workers.api("/v1/epochs", {"wait": True})
        assert dying.call("desk/new", Add(10)) == 11
        workers.api("/v1/epochs/latest/restore", {})
    assert dying.process.wait(PATIENCE) == 9
    assert staying.call("desk/new", Where()) == staying.process.pid
    assert staying.call("desk/new", Add()) == (12 if incarnation > 1 else 1)
    assert workers.ledger.state.incarnation == incarnation


@pytest.mark.thorough(but=[False])
@pytest.mark.parametrize("in_step", [False, True])
async def test_a_message_that_kills_workers_is_a_dead_letter_and_those_beside_it_continue(
    workers, start, tmp_path, in_step
):
    """One message kills each worker that handles it, while four harmless turns are running. Dead workers are replaced.

    All five turns are open at each crash, but only the harmful one may become a dead letter.
    """
    deaths = tmp_path / "deaths"
    files = [tmp_path / f"waits-{number}" for number in range(4)]
    count = 1 + in_step
    await asyncio.to_thread(start, count)
    async with Client(database=workers.url) as client:
        call = partial(client.call, timeout=None)
        innocent = asyncio.gather(*(call(f"counter/{file.name}", Wait(str(file))) for file in files))
        await until(lambda: all(file.exists() for file in files))
        poison = asyncio.ensure_future(call("counter/victim", Crash(str(deaths), in_step)))
        while not (await asyncio.wait({poison}, timeout=0.1))[0] and len(workers.all) < 11:
            if sum(member.process.poll() is None for member in workers.all) < count:
                start(wait=False)
        with pytest.raises(CallFailed, match="killed the process"):
            poison.result()
        # The message may come again too late to go first, which costs one more.
        assert len(deaths.read_text().split()) <= 7
        assert await call("counter/victim", Add()) == 1
        while not (await asyncio.wait({innocent}, timeout=0.1))[0]:
            for file in files:
                file.unlink(missing_ok=True)
        assert innocent.result() == ["done"] * len(files)
    assert workers.ledger.state.incarnation == 1


@pytest.mark.thorough
def test_a_long_step_outlasts_five_kills(start, tmp_path):
    file = tmp_path / "waits"
    for kills in range(6):
        (worker,) = start()
        worker.ask("counter/a", Wait(str(file)), "t")
        block_until(lambda: file.exists() and str(worker.process.pid) in file.read_text().split())  # noqa: B023
        assert worker.call("counter/b", Add()) == kills + 1
        if kills < 5:
            worker.kill()
    file.unlink()
    assert worker.reply() == "done"


async def test_calls_streams_sinks_and_events_of_a_program_outlast_its_replacement(workers, tmp_path):
    """A worker is fenced while it has an open stream, a queued call and an event listener.

    It rejoins under a new id. The program keeps its `Participant`, so these must all continue.
    """
    proceed = asyncio.Event()
    runs = []

    class Slow(Desk, kind="slow"):
        @handler
        async def on_pass(self, ctx: Context, message: Pass) -> str:
            runs.append(message.text)
            self.total += 1
            ctx.stream(message.text)
            await proceed.wait()
            ctx.emit("out", message.text)
            return message.text

    async def read(items):
        return [item async for item in items]

    slow = Slow("main")
    sink = FileSink("out", tmp_path / "out")
    async with Participant(slow, hosts=[Counter], sinks=[sink], database=workers.url, id="named") as worker:
        events = asyncio.ensure_future(read(worker.events()))
        assert await worker.call("slow/main", Add()) == 1
        stream = worker.stream("slow/main", Pass("first"))
        items = asyncio.ensure_future(read(stream))
        await until(lambda: runs)
        call = asyncio.ensure_future(worker.call("slow/main", Pass("second"), timeout=None))
        assert await worker.call("counter/a", Add()) == 1
        worker._driver.end(FencedError("replaced"))
        with pytest.raises(Overloaded, match="joining again"):
            worker.ingest_nowait("counter/a", Add())
        with pytest.raises(CallTimeout, match="joining again"):
            await worker.call("counter/a", Where(), timeout=1e-6)
        assert await worker.effects() == ()
        proceed.set()
        assert await call == "second"
        assert (await items)[-1] == "first"
        assert stream.reply == "first"
        assert slow.total == 3
        assert await worker.call("counter/a", Add()) == 2
        assert worker.id.startswith("named-")
        assert not events.done()
    assert any("was replaced" in getattr(event, "reason", "") for event in await events)
    written = (tmp_path / "out").read_bytes()
    assert written.count(b'"first"') == 1
    assert written.count(b'"second"') == 1


async def test_a_worker_ends_quietly_while_it_joins_again_and_with_the_error_if_it_cannot(workers):
    async def refuse(_):
        raise ConfigError("database", "the password has changed")

    async with Participant(hosts=[Counter], database=workers.url) as worker:
        worker._driver.end(FencedError("replaced"))
    worker = await Participant(hosts=[Counter], database=workers.url).__aenter__()
    worker._open_database.open = refuse
    worker._driver.end(FencedError("replaced"))
    for waits in (worker.call("counter/a", Add()), worker.run(), worker.__aexit__(None, None, None)):
        with pytest.raises(ConfigError, match="password"):
            await waits

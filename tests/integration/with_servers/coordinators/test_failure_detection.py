"""Real workers that are paused, killed, throttled, unreachable, or partitioned from their database."""

import asyncio
import os
import signal
import socket
import threading
import time
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest

from cleancut import Client
from coordinator.runtime.participants.probes import probe
from protocol.limits import SILENCE_NS
from simulations.processes.demo.ports import free_ports
from tests.integration.relay import Relay
from tests.support.clusters.workers import PATIENCE, SHORT_SILENCE
from tests.support.programs.worker_program import Add, Pass, Where
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(3 * PATIENCE)


def sessions(workers):
    return {record.id: record.session for record in workers.ledger.participants.all() if record.live}


def is_ready(port):
    with closing(HTTPConnection("127.0.0.1", port, timeout=10)) as connection:
        try:
            connection.request("GET", "/healthz")
            return connection.getresponse().status == 200
        except ConnectionError:
            return False  # the port is closed while the worker rejoins


def failed_checks(workers):
    return {check["name"]: check["detail"] for check in workers.api("/v1/doctor")["checks"] if not check["ok"]}


@contextmanager
def relay_to(port):
    """Yields the port of a `Relay`, and functions that stall and heal it."""
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        relay = runner.run(Relay(port).__aenter__())
        loop = runner.get_loop()
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        try:
            yield (
                relay.port,
                lambda: loop.call_soon_threadsafe(relay.stall),
                lambda: loop.call_soon_threadsafe(relay.heal),
            )
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            runner.run(relay.__aexit__())


@contextmanager
def throttled(processes, share):
    """Stops each process whenever it has used more than its share of a core, as a container's CPU limit does."""
    done = threading.Event()

    def cpu_seconds(process):
        fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def throttle():
        allowed = {process: cpu_seconds(process) for process in processes}
        period = 0.02
        while not done.wait(period):
            for process in processes:
                used = cpu_seconds(process)
                allowed[process] = min(allowed[process] + share * period, used + period)
                process.send_signal(signal.SIGSTOP if used > allowed[process] else signal.SIGCONT)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
        for process in processes:
            process.send_signal(signal.SIGCONT)


def test_a_paused_leader_keeps_everything_and_a_dead_one_is_replaced_without_the_timeout(workers):
    (leader,) = workers.start()
    (other,) = workers.start()
    workers.wait_spread(workers.all)
    agent = workers.agent_at(leader)
    before = (workers.head.term, sessions(workers))
    leader.process.send_signal(signal.SIGSTOP)
    time.sleep(5)  # the pause itself, long enough for the other worker to give up its connection
    leader.process.send_signal(signal.SIGCONT)
    assert other.call(agent, Where()) == leader.process.pid
    workers.api("/v1/policy", {"silence_timeout_ms": 3_600_000}, method="PUT")
    block_until(lambda: not failed_checks(workers))
    assert (workers.head.term, sessions(workers)) == before

    leader.kill()
    assert other.call(agent, Where()) == other.process.pid


@pytest.mark.thorough
def test_a_successor_on_the_same_ports_does_not_wait_for_the_timeout(workers):
    listen, http = (f"127.0.0.1:{port}" for port in free_ports(2))
    for total in (1, 2):
        (worker,) = workers.start(listen=listen, http=http, env={"CLEANCUT_POLICY_SILENCE_TIMEOUT_MS": "1h"})
        assert worker.call("counter/a", Add()) == total
        worker.kill()


@pytest.mark.thorough(but=["peers"])
@pytest.mark.parametrize("cut_from", ["peers", "database"])
def test_an_unfit_worker_loses_its_shards_is_not_ready_and_returns_when_it_is_fit(workers, postgres, cut_from):
    """A relay blocks one worker's connections from its peers or to its database, while the process keeps running.

    Its agents must move without a rollback, and a load balancer must see that it is not ready.
    """
    (port,) = free_ports(1)
    (leader,) = workers.start(env=SHORT_SILENCE)
    with relay_to(port if cut_from == "peers" else postgres.port) as (relay_port, stall, heal):
        settings = {"advertise": f"127.0.0.1:{relay_port}"}
        if cut_from == "database":
            settings = {"database": workers.url.replace(f":{postgres.port}/", f":{relay_port}/")}
        (unfit,) = workers.start(listen=f"127.0.0.1:{port}", **settings)
        workers.wait_spread(workers.all)
        agent = workers.agent_at(unfit)
        assert leader.call(agent, Add()) == 1
        block_until(lambda: is_ready(port))

        stall()
        block_until(lambda: unfit.id not in sessions(workers))
        assert leader.call(agent, Where()) == leader.process.pid
        assert not is_ready(port)
        if cut_from == "peers":
            block_until(lambda: "not-joined" in failed_checks(workers))
            assert list(sessions(workers)) == [leader.id]

        heal()
        block_until(lambda: is_ready(port))
        assert unfit.call(agent, Add()) == 2
        assert workers.ledger.state.incarnation == 1


@pytest.mark.thorough
def test_a_leader_whose_port_nobody_reaches_gives_up_its_shards_and_the_lease(workers):
    with socket.create_server(("127.0.0.1", 0)) as firewall:
        (laptop,) = workers.start(id="laptop", advertise=f"127.0.0.1:{firewall.getsockname()[1]}", env=SHORT_SILENCE)
        assert laptop.call("counter/a", Add()) == 1
        (server,) = workers.start(id="api")
        workers.leader([server])
        workers.wait_spread([server])
        assert server.call("counter/a", Add()) == 2


@pytest.mark.thorough
async def test_workers_with_a_tenth_of_a_core_each_keep_their_sessions_and_their_leader(workers):
    workers.start(3)
    workers.wait_spread(workers.all)
    before = (workers.head.term, sessions(workers))
    end = time.monotonic() + 3 * SILENCE_NS / 1e9

    async def keep_calling(client, number):
        while time.monotonic() < end:
            message = Pass("hello", f"counter/callee-{number}")
            assert await client.call(f"counter/{number}", message, timeout=PATIENCE) == "hello"

    with throttled([worker.process for worker in workers.all], share=0.1):
        async with Client(database=workers.url) as client:
            await asyncio.gather(*(keep_calling(client, number) for number in range(200)))
    assert (workers.head.term, sessions(workers)) == before


async def test_a_proxy_that_hangs_up_counts_as_a_closed_port(monkeypatch):
    monkeypatch.setattr("coordinator.runtime.participants.probes.HANG_UP_SECONDS", 1.5)
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as proxy:
        assert await probe(f"ws://127.0.0.1:{proxy.sockets[0].getsockname()[1]}") == "refuses"

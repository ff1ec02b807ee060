"""``participants drain``, ``undrain`` and ``rebalance`` on real processes, across restarts of the host and leader."""

import json
import signal
import sys
import time
from contextlib import ExitStack, closing
from itertools import count

import pytest

from cleancut import BlockingClient, Say
from coordinator.cli.root import run
from tests.support.clusters.cli_cluster import CliCluster
from tests.support.servers.databases import postgresql_server
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(400)


@pytest.mark.thorough(but=["database"])
@pytest.mark.parametrize("mode", ["database", "raft"])
def test_agents_move_for_maintenance_and_for_load(tmp_path, capsys, mode):
    with ExitStack() as cleanup:
        key = "folder"
        place = tmp_path / "shop"
        if mode == "database":
            server = cleanup.enter_context(postgresql_server())
            key = "database"
            place = f"postgresql://postgres@127.0.0.1:{server.port}/postgres"
        cluster = cleanup.enter_context(closing(CliCluster(tmp_path / "shop", 1, "--durability", "turn")))
        rounds = count(1)

        def start(name):
            if name == "c1":
                cluster.start(name)
            else:
                cluster.run(
                    name,
                    [sys.executable, "tests/e2e/programs/busy_worker.py", f"{key}={place}", f"id={name}"],
                    until="ready",
                )

        def command(line, code=0):
            capsys.readouterr()
            status = run(["participants", *line.split(), f"--{'dir' if key == 'folder' else key}={place}"])
            out, err = capsys.readouterr()
            assert status == code, out + err
            return json.loads(out) if "--json" in line else out + err

        def column(name):
            time.sleep(0.5)  # each poll opens a connection, which is costly
            return [row[name] for row in command("--json")["participants"] if row["state"] == "member"]

        def agents_at(host):
            """Call each agent, and check that it has kept its state."""
            replies = {number: client.call(f"clerk/{number}", Say("")).split() for number in range(16)}
            assert {int(calls) for _, calls in replies.values()} == {next(rounds)}
            return {f"clerk/{number}" for number, (name, _) in replies.items() if name == host}

        restarted = ["c1", "w1"] if mode == "raft" else ["w1"]
        for name in (*restarted, "w2"):
            start(name)
        client = cleanup.enter_context(BlockingClient(**{key: place}))
        assert agents_at("w1")
        assert "no participant" in command("drain w9", code=3)
        assert "w1 is drained" in command("drain w1")
        assert "start another participant" in command("drain w2", code=6)
        for name in restarted:
            cluster.end(name, signal.SIGKILL)
            start(name)
        assert not agents_at("w1")
        assert "member, drained" in command("")
        if mode == "database":
            # A worker that is replaced while frozen joins again under a new id.
            frozen = column("id")[0]
            assert run(["policy", "set", "--silence-timeout=4s", f"--database={place}"]) == 0
            cluster.running["w1"].send_signal(signal.SIGSTOP)
            block_until(lambda: frozen not in column("id"))
            assert run(["policy", "set", "--silence-timeout=15s", f"--database={place}"]) == 0
            cluster.running["w1"].send_signal(signal.SIGCONT)
            block_until(lambda: column("drained") == [True, False])
            assert not agents_at("w1")

        command(f"undrain {column('id')[0]}")
        block_until(lambda: column("shards") == [{"clerk": 512}] * 2)
        busy = agents_at("w1")
        for agent in busy:
            client.ingest(agent, Say("work"))
        block_until(lambda: (column("load")[0] or 0) > 1)
        assert "would move" in command("rebalance --dry-run")
        assert agents_at("w1") == busy
        assert "moved" in command("rebalance")
        assert abs(len(agents_at("w2") & busy) - len(busy) / 2) <= 1
        assert column("shards") == [{"clerk": 512}] * 2

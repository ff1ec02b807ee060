"""Starts and controls real worker processes that form a cluster through a real PostgreSQL database.

Each runs `tests.support.programs.worker_program`, or a program like it, and makes the calls that the test sends to its
stdin. The fixture `workers` of ``integration/with_servers`` provides a `Workers`::

    first, second = workers.start(2)
    workers.wait_spread([first, second])
    assert first.call(workers.agent_at(second), Add()) == 1
"""

import dataclasses
import itertools
import json
import os
import secrets
import subprocess
import sys
import urllib.request
from pathlib import Path

from coordinator.runtime.database.rows import LedgerRows, read_ledger
from protocol.postgres.cluster import read_cluster
from protocol.postgres.pool import Pool
from tests.support.descriptors import is_readable
from tests.support.programs.worker_program import Where
from tests.support.servers.redis_server import _die_with_parent
from tests.support.waiting import block_until

PATIENCE = 120
SHORT_SILENCE = {"CLEANCUT_POLICY_SILENCE_TIMEOUT_MS": "2000"}
"""Environment of the first worker, for tests that wait until a silent one is replaced."""


class Worker:
    """One worker process. `wait_member` sets its `id`, `address` and `http`."""

    def __init__(self, command, log, env):
        self.log = log
        with log.open("wb") as errors:
            self.process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                bufsize=0,
                env=env,
                cwd=Path(__file__).parents[3],
                preexec_fn=_die_with_parent,  # noqa: PLW1509
            )

    def _line(self):
        assert is_readable(self.process.stdout, PATIENCE), f"{self.log.name} does not answer"
        line = self.process.stdout.readline()
        assert line, f"{self.log.name} has ended"
        return json.loads(line)

    def wait_member(self):
        vars(self).update(self._line())
        return self

    def ask(self, agent, message, token=""):
        """Begin a call from this worker."""
        call = [agent, type(message).__name__, dataclasses.asdict(message), token or secrets.token_hex(8)]
        self.process.stdin.write(json.dumps(call).encode() + b"\n")

    def reply(self):
        response = self._line()
        assert "reply" in response, response
        return response["reply"]

    def call(self, agent, message, token=""):
        self.ask(agent, message, token)
        return self.reply()

    def kill(self):
        with self.process:
            self.process.kill()

    def stop(self):
        """SIGTERM; returns the exit code."""
        self.process.terminate()
        return self.process.wait(PATIENCE)


class Workers:
    """All processes of one test. Their logs are printed at its end."""

    def __init__(self, url, folder):
        self.url = url
        self.folder = folder
        self.all = []
        self.pool = Pool(url)

    def start(
        self, count=1, *, program="tests.support.programs.worker_program", env=(), before=(), wait=True, **settings
    ):
        """Start workers concurrently and return them. `settings` go to `Participant`; `before` is a command prefix.

        Another `program` can use `tests.support.programs.worker_program.serve`.
        """
        command = [*before, sys.executable, "-m", program, json.dumps({"database": self.url, **settings})]
        environment = {**os.environ, "TMPDIR": str(self.folder), **dict(env)}
        for _ in range(count):
            self.all.append(Worker(command, self.folder / f"worker-{len(self.all)}.log", environment))
        return [member.wait_member() if wait else member for member in self.all[-count:]]

    @property
    def cluster(self):
        return read_cluster(self.pool)

    @property
    def ledger(self):
        return read_ledger(self.pool, self.cluster.name)

    @property
    def head(self):
        return LedgerRows(self.pool).read(None).head

    def leader(self, among):
        """Wait until one of these workers has the lease."""

        def holder():
            name = self.head.holder.rpartition(".")[0]
            return next((member for member in among if member.id == name), None)

        return block_until(holder)

    def wait_spread(self, among):
        """Wait until exactly these workers are members, and the shards are balanced among them."""

        def is_balanced():
            state = self.ledger.state
            shares = {member.id: min(member.shards.counts().values(), default=0) for member in state.topology.members}
            if shares.keys() != {member.id for member in among}:
                return False
            imbalance = max(shares.values()) - min(shares.values())
            return imbalance < len(among) and all(shares.values()) and not state.suspended

        block_until(is_balanced)

    def agent_at(self, worker):
        """Return the id of a counter agent that this worker hosts."""
        names = (f"counter/at-{number}" for number in itertools.count())
        return next(name for name in names if worker.call(name, Where()) == worker.process.pid)

    def api(self, path, body=None, at="", method=None):
        """Call the leader's API, or the one at the URL `at`, and return the JSON. With a body, the default is POST."""

        def cluster_with_address():
            cluster = self.cluster
            if cluster and (at or cluster.leader):
                return cluster
            return None

        cluster = block_until(cluster_with_address)
        headers = {"Authorization": f"Bearer {cluster.keys.token('operator')}", "Content-Type": "application/json"}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{at or cluster.leader}{path}", data, headers, method=method)
        handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=cluster.trust())
        with urllib.request.build_opener(*handlers).open(request, timeout=PATIENCE) as answer:
            return json.load(answer)

    def close(self):
        for member in self.all:
            member.kill()
            print(f"--- {member.log.name}\n{member.log.read_text()}")
        self.pool.close()

"""Two deployments of `rolling_shop.py` whose processes can be replaced one at a time, by either release."""

import asyncio
import itertools
import json

from simulations.processes.demo.ports import free_ports
from tests.e2e.programs import rolling_shop
from tests.integration.broker import Broker
from tests.support.servers.databases import postgresql_server

WORKERS = ("w1", "w2", "w3")
COORDINATORS = ("c1", "c2", "c3")


class Fleet:
    """`settings` and `option` tell a program and a command where the cluster is."""

    def __init__(self, site):
        self.site = site
        self.running = {}
        self._starts = itertools.count()

    def try_command(self, code, words):
        return self.site.try_run(code, "-m", "coordinator.cli", *words.split(), self.option, "--timeout=60")

    def command(self, code, words):
        ended = self.try_command(code, f"{words} --json")
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return json.loads(ended.stdout)

    def start_all(self, code):
        for name in self.names:
            self.start(name, code)

    def _spawn(self, name, code, *arguments, ready):
        log = f"{next(self._starts):02}-{name}"
        self.running[name] = self.site.start(code, log, *arguments)
        self.site.wait_for_log(log, ready)
        return log

    def _start_worker(self, name, code, ready, **settings):
        return self._spawn(name, code, rolling_shop.__file__, "work", json.dumps(self.settings | settings), ready=ready)

    def stop_all(self, killed=()):
        """Stop the workers, and then the coordinators. A graceful stop needs its peers, so it precedes a kill."""
        for name in sorted(self.names, key=lambda name: (name in COORDINATORS, name in killed)):
            if name in killed:
                self.running[name].kill()
                self.running[name].wait()
            else:
                shut_down(self.running[name])

    def crash(self, name, code):
        """Kill a process, and start its successor with this code."""
        self.running[name].kill()
        self.running[name].wait()
        self.start(name, code)


def shut_down(process):
    process.terminate()
    assert process.wait(120) == 0


class DatabaseFleet(Fleet):
    """Workers with ``database=``. As in Kubernetes, a successor joins before its predecessor stops."""

    names = WORKERS

    def __init__(self, site):
        super().__init__(site)
        server = site.cleanup.enter_context(postgresql_server())
        url = f"postgresql://postgres@127.0.0.1:{server.port}/postgres"
        self.settings = {"database": url}
        self.option = f"--database={url}"

    def start(self, name, code, ready="has joined"):
        self._start_worker(name, code, ready)

    def replace(self, name, code):
        predecessor = self.running[name]
        self.start(name, code)
        shut_down(predecessor)


class RaftFleet(Fleet):
    """Three coordinators, and workers behind an MQTT broker. A successor reuses its predecessor's id and disk."""

    names = COORDINATORS + WORKERS

    def __init__(self, site):
        super().__init__(site)
        (site.folder / "broker").mkdir()
        self._broker = Broker(site.folder / "broker")
        asyncio.run(self._broker.start())
        site.cleanup.callback(self._broker.kill)
        ports = free_ports(6)
        seats = ",".join(f"{name}=127.0.0.1:{ports.pop()}:{ports.pop()}" for name in COORDINATORS)
        options = ("--cluster=shop", "--durability=turn", f"--coordinators={seats}")
        site.run(site.old, "-m", "coordinator.cli", "keys", "init", "shop", *options)
        self.settings = {"folder": str(site.folder / "shop")}
        self.option = "--dir=shop"

    def start_all(self, code):
        # None of them is ready before a second one runs.
        for name in COORDINATORS:
            self._start_coordinator(name, code, ready="")
        # Nor does a worker join while a killed one has yet to return with its log.
        for log in [self._start_worker(name, code, "", id=name, transport=self._broker.url) for name in WORKERS]:
            self.site.wait_for_log(log, "has joined")

    def start(self, name, code, ready=""):
        if name in COORDINATORS:
            self._start_coordinator(name, code, ready or "ready")
        else:
            self._start_worker(name, code, ready or "has joined", id=name, transport=self._broker.url)

    def _start_coordinator(self, name, code, ready):
        self._spawn(name, code, "-m", "coordinator.cli", "coordinator", f"--config=shop/{name}.toml", ready=ready)

    def replace(self, name, code):
        shut_down(self.running[name])
        self.start(name, code)

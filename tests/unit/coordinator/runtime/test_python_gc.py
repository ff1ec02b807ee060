"""Python's garbage collector is tuned only in a process that is a coordinator and nothing else."""

import os
import signal
import subprocess
import sys

import pytest

from simulations.processes.demo.cluster import LocalCluster

PROGRAM = """
import asyncio, gc, signal, sys
from coordinator.config import load_config
from coordinator.runtime.service import run, serve

frozen, thresholds = gc.get_freeze_count(), gc.get_threshold()
signal.signal(
    signal.SIGUSR1, lambda *_: print(gc.get_freeze_count() > frozen, gc.get_threshold() > thresholds, file=out)
)
out = open(1, "w", buffering=1, closefd=False)
config = load_config(sys.argv[1], env={}, flags={})
"""


@pytest.mark.parametrize(("call", "tuned"), [("run(config)", "True"), ("asyncio.run(serve(config))", "False")])
def test_a_coordinator_tunes_the_collector_only_in_its_own_process(tmp_path, call, tuned):
    cluster = LocalCluster(tmp_path, coordinator_count=1)
    cluster.prepare({"kind": "manual"})
    command = [sys.executable, "-c", PROGRAM + call, str(cluster.coordinators[0].config)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert "ready" in process.stdout.readline()
            os.kill(process.pid, signal.SIGUSR1)
            assert process.stdout.readline().split() == [tuned, tuned]
        finally:
            process.kill()

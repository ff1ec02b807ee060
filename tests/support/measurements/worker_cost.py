"""Counts what idle workers ask of their database, in the server's log.

Run ``python -m tests.support.measurements.worker_cost [WORKERS]``.
"""

import contextlib
import io
import re
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from simulations.processes.bench.supervisor import supervised
from tests.support.clusters.workers import Workers
from tests.support.programs.worker_program import Add
from tests.support.servers import databases

SECONDS = 60


def count(server, workers, number):
    started = [workers.start(database=f"{workers.url}?application_name=w{index}")[0] for index in range(number)]
    workers.wait_spread(started)
    for index in range(20):
        started[0].call(f"counter/{index}", Add())
    time.sleep(SECONDS / 2)
    with (server.data.parent / "log").open(errors="replace") as log:
        log.seek(0, io.SEEK_END)
        time.sleep(SECONDS)
        statements = Counter(re.findall(r"(?m)^(w\d+) LOG:  (?:execute|statement)", log.read()))
    connections = dict(workers.pool.run("SELECT application_name, count(*) FROM pg_stat_activity GROUP BY 1"))
    for index, worker in enumerate(started):
        role = "leader" if worker is workers.leader(started) else "other"
        rate = statements[f"w{index}"] / SECONDS
        yield f"{role}: {connections[f'w{index}']} connections, {rate:.1f} statements a second"


if __name__ == "__main__":
    with (
        supervised(),
        tempfile.TemporaryDirectory() as folder,
        databases.postgresql_server("-c", "log_statement=all", "-c", "log_line_prefix=%a ") as running,
        contextlib.redirect_stdout(io.StringIO()),
        contextlib.closing(Workers(f"postgresql://postgres@127.0.0.1:{running.port}/postgres", Path(folder))) as fleet,
    ):
        lines = list(count(running, fleet, int(sys.argv[1]) if sys.argv[1:] else 3))
    print(*lines, sep="\n")

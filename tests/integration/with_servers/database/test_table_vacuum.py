"""A worker's store in a table stays bounded: retention deletes rows, and the server's own vacuum has their room used
again.
"""

import asyncio
import json
import os
import sys
from contextlib import closing

import pytest

from cleancut import Agent, Context, Participant, handler, value
from coordinator.cli.root import run
from protocol.limits import MIB
from protocol.storage import connect, table
from tests.support.clusters.workers import Workers
from tests.support.programs.worker_program import Add, serve
from tests.support.servers import databases
from tests.support.waiting import block_until

_ROUNDS = 12
_EPOCHS = 10
_DEAD = """
SELECT n_dead_tup, n_tup_del FROM pg_stat_all_tables
WHERE relid = (SELECT reltoastrelid FROM pg_class WHERE relname = 'cleancut_objects')"""


class Noise(Agent, kind="noise"):
    data = value(bytes, default=b"")

    @handler
    def on_add(self, ctx: Context, add: Add) -> None:
        self.data = os.urandom(add.amount)


@pytest.mark.thorough
@pytest.mark.timeout(600)
def test_the_table_does_not_grow_with_what_was_written(tmp_path):
    with (
        databases.postgresql_server("-c", "autovacuum_naptime=1s") as server,
        closing(Workers(f"postgresql://postgres@127.0.0.1:{server.port}/postgres", tmp_path)) as workers,
    ):
        (worker,) = workers.start(program="tests.integration.with_servers.database.test_table_vacuum")
        rules = "--kind manual --pause 0s --keep-last 3 --keep-hourly 0 --keep-daily 0"
        assert run(["policy", "set", *rules.split(), "--database", workers.url]) == 0
        sizes = []
        deleted = 0
        for _ in range(_ROUNDS):
            for _ in range(_EPOCHS):
                worker.call("noise/one", Add(MIB))
                run(["epoch", "trigger", "--database", workers.url])
            sizes.append(workers.pool.run("SELECT pg_total_relation_size('cleancut_objects')")[0][0] // MIB)
            workers.api("/v1/store/gc", {})
            # A round stands for the minute between two of the server's looks.
            deleted = block_until(
                lambda was=deleted: (now := workers.pool.run(_DEAD)[0])[0] < 1000 and now[1] > was and now[1]
            )
        print("MiB after each round:", sizes)
        assert workers.ledger.state.committed_count >= _ROUNDS * _EPOCHS * 0.9
        assert max(sizes) < 3 * _EPOCHS


def test_the_doctor_tells_a_table_that_is_too_large_from_one_that_is_not_vacuumed(log_url, monkeypatch):
    store = connect(log_url, "shop", writable=True)
    store._pool.run("ALTER TABLE cleancut_objects SET (autovacuum_enabled = off)")
    monkeypatch.setattr(table, "BUCKET_DUE_BYTES", 2 * MIB)
    monkeypatch.setattr(table, "SLACK_BYTES", MIB)
    store.put("a", bytes(2 * MIB))
    assert store.check_size()[0]
    store.put("b", bytes(MIB // 2))
    assert "cleancut store move" in store.check_size()[2]
    store.delete("a")
    assert "be blocking vacuum" in store.check_size()[2]


if __name__ == "__main__":
    asyncio.run(serve(Participant(hosts=[Noise], **json.loads(sys.argv[1])), globals()))

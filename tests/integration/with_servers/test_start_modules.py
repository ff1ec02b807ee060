"""After a crash everybody waits for a participant's imports. These modules are not among them."""

import pytest

from simulations.real.bench.measurements.participant_start import cluster_folder, enter

NEVER = {
    *("aiohttp", "aiomqtt", "click", "cloudpickle", "networkx", "numpy", "obstore", "pydantic", "redis", "rich"),
    *("argparse", "difflib", "email", "fractions", "http.client", "sqlite3", "statistics", "tomllib"),
    *("coordinator.cli", "coordinator.runtime.api.app", "coordinator.runtime.service", "pysyncobj", "simulations"),
    *("participant.runtime.operators.folder_reader", "participant.sinks.dry_run", "participant.testing"),
}


@pytest.fixture(autouse=True)
def _in_a_folder_of_its_own(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


async def test_a_member_of_a_cluster_loads_no_coordinator_and_no_log_that_it_does_not_keep():
    async with cluster_folder("epoch") as folder:
        entered = await enter(folder, "epoch")
    assert {*entered.modules} & {*NEVER, "coordinator", "cryptography", "participant.logs.turns.replay"} == set()


async def test_a_program_that_runs_alone_loads_no_server(tmp_path):
    for _ in ("a new folder", "one with an epoch"):
        entered = await enter(tmp_path / "folder", "turn")
        assert {*entered.modules} & {*NEVER, "participant.runtime.transports.websocket.transport"} == set()

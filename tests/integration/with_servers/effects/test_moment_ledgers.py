"""A recorded moment takes the results of later steps from a ledger in PostgreSQL or Redis."""

import asyncio
import sys

import pytest
from click.testing import CliRunner

from cleancut import ConfigError
from cleancut.testing import Moment
from protocol.errors import SnapshotError
from protocol.storage import open_store
from simulations.commands.simulate import simulate as command
from tests.integration.fleet import CLUSTER, Fleet
from tests.integration.with_servers.database.log_rig import PASSWORD, sql
from tests.simulation.moment_agents import Buy, Patient, answered
from tests.simulation.moment_shop import WORLD
from tests.support.waiting import until

agents = [Patient]


def answer(asked):
    return True


def rules(cut):
    return cut.state("patient/main")["got"] in {"", "shelf of lamp"}


async def record(tmp_path, **settings):
    """A store whose epoch has an open question. The step after the answer is only in the ledger."""
    (tmp_path / "store").mkdir()
    url = str(tmp_path / "store")
    async with Fleet("memory", tmp_path, store=open_store(url, CLUSTER, writable=True)) as fleet:
        participant = await fleet.join("a", Patient("main"), **settings)
        await fleet.coordinator.wait_members("a")
        await participant.ingest("patient/main", Buy())
        await until(participant.questions)
        await fleet.coordinator.epoch()
        await participant.answer(participant.questions()[0].token, True)
        await until(lambda: participant.agents[0].got)
    WORLD.clear()
    return url


async def test_postgresql_is_only_read(tmp_path, log_url, monkeypatch):
    store = await record(tmp_path, log=log_url)
    reads = log_url + "%20-cdefault_transaction_read_only%3Don"
    assert await answered(Moment(store, effects=reads)) == "shelf of lamp"
    with pytest.raises(ConfigError, match="steps are in PostgreSQL: give its URL"):
        await answered(Moment(store))

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    words = f"from latest --store {store} --app {__name__} --seeds 0..1 --faults crash --effects {reads}"
    done = await asyncio.to_thread(CliRunner().invoke, command, words.split())
    assert done.exit_code == 0, done.output
    assert "no rule is broken in 2 futures" in done.output, done.output
    assert not WORLD

    for lost in ("UPDATE cleancut_ledgers SET fences = '{\"another\": 1}'", "DROP TABLE cleancut_ledgers"):
        sql(log_url, lost)
        with pytest.raises(ConfigError, match="has no effect ledger of this cluster shop") as refusal:
            Moment(store, effects=log_url)
        assert PASSWORD not in str(refusal.value)


async def test_redis_is_read_and_its_outage_is_not_a_failure_of_the_step(tmp_path, redis):
    store = await record(tmp_path, effects=redis.url, local=str(tmp_path / "local"))
    assert await answered(Moment(store, effects=redis.url)) == "shelf of lamp"
    with pytest.raises(ConfigError, match="has no effect ledger of this cluster shop"):
        Moment(store, effects=redis.url.removesuffix("/0") + "/1")
    with pytest.raises(ConfigError, match="log=postgresql://"):
        Moment(store, effects="localhost:6379")
    moment = Moment(store, effects=redis.url)
    redis.stop()
    with pytest.raises(SnapshotError, match="does not answer"):
        await answered(moment, stand_ins={"reserve": "pretended"})
    assert not WORLD

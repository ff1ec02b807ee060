"""Clusters of one name meet in a database or a folder, beside real coordinators."""

import asyncio
import json
import subprocess
import sys
from contextlib import AsyncExitStack, ExitStack, closing

import pytest

from cleancut import Agent, Context, Participant, Say, handler, value
from participant.logs.parts import WriterId
from participant.runtime.persistence.disk.cluster_ownership import ClusterOwnership
from participant.runtime.persistence.postgres.folder import DatabaseFolder
from participant.testing.recorded import at_server
from protocol.data_format import DATA_FORMAT
from protocol.errors import ConfigError, StoreError
from protocol.storage import open_store
from tests.integration.coordinators import CLUSTER, Cluster, Coordinator, cluster, free_ports
from tests.integration.fleet import end_abruptly
from tests.integration.with_servers.database.log_rig import Till, buy, sql
from tests.support.waiting import until

TABLES = (
    "SELECT schemaname FROM pg_tables WHERE tablename = 'cleancut_logs' AND schemaname = ANY(current_schemas(false))"
)


def till(made, **home):
    place = {"cluster": CLUSTER, "coordinators": [made.c1.http], "store": made.store_url}
    return Participant(Till([]), id="a", secret_file=made.secret_file, durability="turn", **place, **home)


@pytest.fixture
def process(log_url):
    """Opens the log of a process whose store has an identity, and which its coordinators have `admitted`."""

    def opened(identity, name="a", *, at=log_url, admitted=True, cluster="shop", origin=""):
        belonging = ClusterOwnership(
            cluster, identity, reported=lambda: identity if admitted else cluster, origin=origin
        )
        folder = DatabaseFolder(at, None, cluster=cluster, participant=name, belonging=belonging)
        return stack.enter_context(closing(folder))

    with ExitStack() as stack:
        yield opened


@pytest.mark.parametrize("setting", ["log", "local"])
async def test_another_cluster_is_refused_and_the_first_continues(log_url, tmp_path, setting):
    home = {setting: log_url if setting == "log" else tmp_path / "local"}
    (tmp_path / "staging").mkdir()
    async with cluster(tmp_path, durability="turn", recovery="auto") as made:
        first = await till(made, **home).__aenter__()
        assert await buy(first, "one") == (1, 1)
        with pytest.raises(ConfigError, match=f"{setting}: .* belongs to the cluster with the identity"):
            await till(Cluster(tmp_path / "staging", 1, {}), **home).__aenter__()
        assert await buy(first, "two") == (2, 2)
        await end_abruptly(first)

        # A lost store starts from scratch with another identity. The copy of the ledger in it has the cluster's.
        store = tmp_path / "store" / CLUSTER
        await until(lambda: json.loads((store / "ledger.json").read_text())["numbers"][1], "a copy with a session")
        (store / "format.json").unlink()
        async with till(made, **home) as second:
            assert await buy(second, "two") == (2, 2)


async def test_a_coordinator_raises_the_format_of_its_folder_and_store(tmp_path):
    made = Cluster(tmp_path, 1, {})
    open_store(made.store_url, CLUSTER)
    (tmp_path / "c1").mkdir()
    marks = {tmp_path / "c1/identity.json": {"id": "c1"}, tmp_path / "store" / CLUSTER / "format.json": {"format": 1}}
    for path, more in marks.items():
        path.write_text(json.dumps({"cluster": CLUSTER, **more}))
    await made.start()
    try:
        await until(lambda: all(json.loads(path.read_text()).get("format") == DATA_FORMAT for path in marks))
    finally:
        await made.c1.end()


def test_another_cluster_of_the_same_name_is_refused_under_any_participant_id(log_url, process):
    process("live").take_over(WriterId(1, 1))
    with pytest.raises(ConfigError, match="identity live"):
        process("staging", "b")
    assert sql(log_url, "SELECT log FROM cleancut_logs") == [("shop/a",)]
    process("other", cluster="shop2").take_over(WriterId(1, 1))


def test_of_two_clusters_that_begin_at_once_the_second_fences_nobody(process):
    first = process("live")
    second = process("staging")
    first.take_over(WriterId(1, 1))
    with pytest.raises(ConfigError, match="identity live"):
        second.take_over(WriterId(1, 2))
    first.check()


def test_a_rejected_start_neither_claims_nor_upgrades_the_rows(log_url, process):
    process("wrong", admitted=False).take_over(WriterId(1, 1))
    assert sql(log_url, "SELECT format FROM cleancut_logs") == [(1,)]
    process("live", "b").take_over(WriterId(1, 2))
    assert sql(log_url, "SELECT format FROM cleancut_logs") == [(DATA_FORMAT,)] * 2


def test_rows_of_format_1_belong_to_the_cluster_whose_steps_are_there(log_url, in_database, process):
    in_database("a").database.ledger_names()
    sql(log_url, """UPDATE cleancut_ledgers SET fences = '{"live": 1}'""")
    with pytest.raises(ConfigError, match="identity live"):
        process("staging")
    process("live").take_over(WriterId(1, 1))


def test_rows_of_a_later_version_are_refused_under_any_id(log_url, process):
    running = process("live")
    running.take_over(WriterId(1, 1))
    running.database.ledger_names()
    sql(log_url, """UPDATE cleancut_ledgers SET fences = '{"live": 1}'; UPDATE cleancut_logs SET format = format + 1""")
    with pytest.raises(ConfigError, match=f"has format {DATA_FORMAT + 1}"):
        process("live", "b")
    with pytest.raises(ConfigError, match=f"has format {DATA_FORMAT + 1}"):
        at_server(log_url, "shop", "live")
    with pytest.raises(StoreError, match=f"has format {DATA_FORMAT + 1}"):
        running.check()


def test_a_cluster_uses_the_first_schema_unless_a_later_one_has_its_rows(log_url, process):
    shared = log_url.rpartition("%3D")[2]
    sql(log_url, f"CREATE SCHEMA own_{shared}")
    both = log_url.replace(shared, f"own_{shared},{shared}")
    process("live").take_over(WriterId(1, 1))
    process("live", "b", at=both).take_over(WriterId(1, 2))
    process("fork", at=both, cluster="trial", origin="shop").take_over(WriterId(1, 1))
    assert sql(both, TABLES) == [(shared,)]
    process("staging", at=both).take_over(WriterId(1, 1))
    assert sql(both, "SELECT log FROM cleancut_logs") == [("shop/a",)]
    assert len(sql(both, TABLES)) == 2
    with pytest.raises(ConfigError, match=rf"add \?schema={shared}"):
        process("live", at=both)


class Counter(Agent, kind="desk"):
    said = value(list[str], default=[])

    @handler
    async def on_say(self, ctx: Context, say: Say) -> list[str]:
        self.said.append(await ctx.ask("what?", answer=str) if say.text == "ask" else say.text)
        return self.said


def cleancut(*words):
    done = subprocess.run(
        [sys.executable, "-m", "cleancut", *map(str, words)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.thorough
@pytest.mark.parametrize("declared", [False, True])
async def test_a_programs_folder_becomes_a_fleet_whose_workers_have_other_ids(tmp_path, log_url, declared):
    """The steps of "Migrate existing state" in docs/reference/clusters.md."""
    team = tmp_path / "team"
    grown = tmp_path / "cluster"
    keys = tmp_path / "keys"
    async with (
        Participant(Counter("main"), folder=team) if declared else Participant(hosts=[Counter], folder=team) as alone
    ):
        await alone.call("desk/main", Say("one"))
        await alone.ingest("desk/main", Say("ask"))
        (question,) = await until(alone.questions)
    raft, http = free_ports(2)
    for words in (
        ("keys", "init", grown, "--from", team, "--coordinators", f"c1=127.0.0.1:{raft}:{http}"),
        ("keys", "separate", "--dir", grown),
        ("keys", "participant", "worker-*", "--into", keys, "--dir", grown),
        ("log", "move", "--dir", grown, "--to", log_url),
    ):
        await asyncio.to_thread(cleancut, *words)
    async with AsyncExitStack() as stack:
        coordinator = Coordinator("c1", grown / "c1.toml", f"127.0.0.1:{http}")
        await coordinator.start()
        stack.push_async_callback(coordinator.end)
        await asyncio.to_thread(cleancut, "policy", "set", "--takeover-after", "1s", "--dir", grown)
        worker = await stack.enter_async_context(Participant(hosts=[Counter], id="worker-7", folder=keys, log=log_url))
        assert [entry.token for entry in await until(worker.questions)] == [question.token]
        await worker.answer(question.token, "two")
        assert await worker.call("desk/main", Say("three"), timeout=30) == ["one", "two", "three"]

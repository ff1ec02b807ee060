"""A limit on real processes: the quota, the commands, the metrics and the page, across a restart of the leader."""

import signal
import sys
from contextlib import ExitStack, closing
from itertools import accumulate

import pytest

from cleancut import BlockingClient, Say
from tests.e2e.programs.limited_worker import Read
from tests.e2e.web_ui.chromium import PATIENCE_MS
from tests.e2e.web_ui.page_rig import Ui
from tests.support.clusters.cli_cluster import CliCluster
from tests.support.servers.databases import postgresql_server
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(400)

DOCUMENTS = 60


@pytest.mark.thorough(but=["folder"])
@pytest.mark.parametrize("mode", ["folder", "database", "raft"])
def test_a_live_change_survives_a_restart_and_the_quota_holds(tmp_path, browser, mode):
    log = tmp_path / "requests"
    with ExitStack() as cleanup:
        cluster = cleanup.enter_context(closing(CliCluster(tmp_path / "shop", 1, "--durability", "turn")))
        key = "folder"
        place = cluster.folder if mode == "raft" else tmp_path / "alone"
        if mode == "database":
            server = cleanup.enter_context(postgresql_server())
            key = "database"
            place = f"postgresql://postgres@127.0.0.1:{server.port}/postgres"
        flag = f"--{'dir' if key == 'folder' else key}={place}"

        def start(name):
            if name == "c1":
                cluster.start(name)
                return
            settings = [f"{key}={place}", *([f"id={name}"] if mode == "raft" else [])]
            cluster.run(name, [sys.executable, "tests/e2e/programs/limited_worker.py", *settings], until="ready")

        def command(*arguments):
            ended = cluster.cleancut(*arguments, flag)
            return ended.stdout + ended.stderr

        def waiting():
            limits = ui.ask("/v1/limits")[1].get("limits")
            return limits and limits[0]["use"] and limits[0]["use"]["waiting"]

        def alerts():
            return [alert for alert in ui.api("status")["alerts"]["listed"] if alert["kind"] == "paused-limit"]

        leader, *others = {"folder": ["w1"], "database": ["w1", "w2", "w3"], "raft": ["c1", "w1", "w2", "w3"]}[mode]
        for name in (leader, *others):
            start(name)
        ui = Ui(cleanup, None, flag)
        client = cleanup.enter_context(BlockingClient(**{key: place}))
        client.call("document/first", Read(str(tmp_path / "first")))

        assert "is active: concurrency 3, rate 30/2s" in command("limits", "set", "model", "--concurrency=3")
        assert "is paused" in command("limits", "pause", "model")
        assert not alerts()
        assert "rate must be" in ui.ask("/v1/limits/model", {"rate": "fast"}, "PUT")[1]["error"]["message"]
        assert ui.ask("/v1/limits/other/pause", {})[1]["error"]["code"] == "no-limit"
        for number in range(DOCUMENTS):
            labels = {"tenant": "north" if number % 3 else "<b>south"}
            client.ingest(f"document/{number}", Read(str(log)), token=f"job-{number}", labels=labels)
        cluster.end(leader, signal.SIGKILL)
        start(leader)
        block_until(lambda: waiting() == DOCUMENTS)

        listed = " ".join(command("limits", "list").split())
        for part in ("model 0 of 3", "paused", "north 0 - - 40", "<b>south 0 - - 20", "has concurrency 4"):
            assert part in listed
        assert "waits for limit model (paused)" in command("task", "show", "job-1")
        assert not log.exists()
        assert sum(alert["count"] for alert in alerts()) == DOCUMENTS
        assert "cleancut limits resume model" in alerts()[0]["hint"]

        with browser.new_context() as context:
            context.set_default_timeout(PATIENCE_MS)
            page = context.new_page()
            page.goto(ui.link())
            page.get_by_role("link", name="Limits", exact=True).wait_for()
            page.goto(f"{ui.url}/#/tasks/job-1")
            page.get_by_role("link", name="model", exact=True).click()
            page.get_by_role("cell", name="<b>south").wait_for()
            page.get_by_role("button", name="Resume").click()
            page.get_by_role("button", name="Pause").wait_for()
        assert not alerts()
        block_until(lambda: log.exists() and log.read_text().count("\n") == 2 * DOCUMENTS)
        assert ui.api("limits/model", {"reset": True}, "PUT")["quota"]["concurrency"] == 4

    events = sorted(tuple(map(float, line.split())) for line in log.read_text().splitlines())
    starts = [at for at, change in events if change > 0]
    assert max(accumulate(change for _, change in events)) <= 3
    assert min(late - early for early, late in zip(starts, starts[30:], strict=False)) >= 2


@pytest.mark.thorough
@pytest.mark.parametrize("mode", ["database", "raft"])
def test_a_budget_ignores_failed_requests_and_survives_the_leader_and_the_worker(tmp_path, mode):
    with ExitStack() as cleanup:
        cluster = cleanup.enter_context(closing(CliCluster(tmp_path / "shop", 3, "--durability", "turn")))
        if mode == "database":
            server = cleanup.enter_context(postgresql_server())
            key = "database"
            place = f"postgresql://postgres@127.0.0.1:{server.port}/postgres"
        else:
            key = "folder"
            place = cluster.folder
            for name in ("c1", "c2", "c3"):
                cluster.start(name)
        worker = [sys.executable, "tests/e2e/programs/limited_worker.py", f"{key}={place}"]
        if mode == "raft":
            worker.append("id=w1")
        cluster.run("w1", worker, until="ready")
        client = cleanup.enter_context(BlockingClient(**{key: place}))

        def translate(tenant):
            client.call(f"translator/{tenant}", Say("hello"), labels={"tenant": tenant}, timeout=90)

        translate("north")
        translate("north")
        if mode == "raft":
            cluster.end(cluster.document("status")["leader"], signal.SIGKILL)
        cluster.end("w1", signal.SIGKILL)
        cluster.run("w1", worker, until="ready")
        translate("north")
        client.ingest("translator/north", Say("hello"), token="fourth", labels={"tenant": "north"})
        translate("south")
        block_until(lambda: [wait.blocked_by for wait in client.task("fourth").status().limits] == ["tokens"])

"""A rule on real processes: the alert, the commands and the page, while its host and the coordinator are killed."""

import json
import signal
import sys
from contextlib import ExitStack, closing

import pytest

from cleancut import BlockingClient
from tests.e2e.programs.ruled_shop import Spend
from tests.e2e.web_ui.chromium import PATIENCE_MS
from tests.e2e.web_ui.page_rig import Ui
from tests.support.clusters.cli_cluster import CliCluster
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(300)


def test_outputs_wait_for_a_rule_on_another_host_until_an_operator_releases_them(tmp_path, browser):
    """A buyer exceeds a budget whose rule runs on another host.

    Neither a coordinator's restart nor the loss of the rule's host may release the held orders. An operator does, in
    the UI.
    """
    with ExitStack() as cleanup:
        cluster = cleanup.enter_context(closing(CliCluster(tmp_path / "shop", 1, "--durability", "epoch")))
        cluster.start("c1")
        for host in ("judge", "shop"):
            cluster.run(
                host, [sys.executable, "tests/e2e/programs/ruled_shop.py", str(cluster.folder), host], until="ready"
            )
        ui = Ui(cleanup, cluster.folder)
        client = cleanup.enter_context(BlockingClient(folder=cluster.folder))
        ui.api("policy", {"kind": "manual", "pause_ms": 0}, "PUT")

        def spend(cents):
            client.ingest("buyer/ann", Spend(cents))
            epoch = client.wait_quiet()
            block_until(lambda: (budget()["epoch"] or 0) >= epoch)
            return epoch

        def budget():
            return ui.ask("/v1/rules")[1].get("rules", [{"state": "no answer"}])[0]

        def orders():
            file = cluster.folder / "orders.jsonl"
            return file.read_text().count("\n") if file.exists() else 0

        good = spend(150)
        _ = spend(100)
        block_until(lambda: orders() == 1)
        (alert,) = ui.api("status")["alerts"]["listed"]
        assert alert["kind"] == "rule-broken"
        assert alert["participant"] == "judge"
        assert alert["detail"].endswith("holds outputs back: <b>250</b> cents are spent")
        assert ui.api("epochs/held-budget")["epoch"] == good

        checked = cluster.cleancut("rules", "check", "--app", "tests.e2e.programs.ruled_shop:rules", "--json")
        first, other = json.loads(checked.stdout)["rules"]
        assert checked.returncode == 1
        assert first["before"] == good
        assert first["epoch"] == good + 1
        assert [change["path"] for change in first["changes"] if change["kind"] == "state"] == [["spent"]]
        assert other["state"] == "unknown"
        assert other["says"][:19] == "ConfigError in line"
        checked = cluster.cleancut("rules", "check", "--app", "tests.e2e.programs.ruled_shop", "--at", "now")
        assert "no earlier epoch was checked" in checked.stdout

        cluster.end("c1", signal.SIGKILL)
        cluster.start("c1")
        block_until(lambda: budget()["state"] == "broken")
        spend(1)
        cluster.end("judge", signal.SIGKILL)
        block_until(lambda: budget()["state"] == "unknown")
        assert "it has no host, since judge has gone; last verdict: broken" in cluster.cleancut("rules", "list").stdout
        assert orders() == 1
        assert ui.ask("/v1/policy", {"durability": "turn"}, "PUT")[1]["error"]["code"] == "rule-holds"

        with browser.new_context() as context:
            context.set_default_timeout(PATIENCE_MS)
            page = context.new_page()
            page.goto(ui.link())
            page.get_by_role("link", name="Rules", exact=True).click()
            page.get_by_role("link", name=f"broken in epoch {good + 1} to").wait_for()
            page.get_by_role("cell", name="<b>251</b> cents are spent").wait_for()
            page.get_by_role("button", name="Release outputs").click()
            page.locator("dialog").get_by_role("button", name="Release").click()
            block_until(lambda: orders() == 3)
        assert "POST /v1/rules/budget/release" in cluster.cleancut("audit").stdout
        assert cluster.cleancut("rules", "forget", "budget").stdout == "rule budget is forgotten\n"

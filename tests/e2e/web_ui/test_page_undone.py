"""The web UI shows an agent that waits for an undone payment, and lets it continue."""

import subprocess
import sys
from contextlib import ExitStack

import pytest

from coordinator.cli.root import run
from tests.e2e.web_ui.page_rig import Ui
from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT
from tests.support.waiting import block_until


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    home = tmp_path_factory.mktemp("page")
    command = sys.executable, ROOT / "tests/e2e/programs/wallet_program.py", "wallet"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with ExitStack() as cleanup:
        program = cleanup.enter_context(subprocess.Popen(command, cwd=home, env=ENVIRONMENT, **pipes))
        cleanup.callback(program.kill)
        assert program.stdout.readline() == "ready\n"
        yield Ui(cleanup, home / "wallet")


@pytest.mark.timeout(300)
def test_an_operator_lets_a_wallet_continue_without_its_undone_payment(shop, tab):
    payments = shop.folder.with_name("payments")
    assert run(["epoch", "trigger", "--name", "good", "--dir", str(shop.folder)]) == 0
    shop.give("wallet/ann", "Withdraw", "first", wait=True, cents=70)
    assert run(["epoch", "restore", "good", "--leave-out", "first", "--yes", "--dir", str(shop.folder)]) == 0
    shop.give("wallet/ann", "Withdraw", "second", cents=90)
    block_until(lambda: [turn["task"] for turn in shop.api("blocked-turns")["turns"]] == ["second"], "it waits")

    tab.page.reload()
    tab.press("Continue without them", tab.item("Blocked turns", "wallet/ann"))
    tab.shows("pay(70) finished", tab.page.locator("dialog"))
    assert payments.read_text().split() == ["70"]
    tab.confirm("Continue without them")
    block_until(lambda: payments.read_text().split() == ["70", "90"], "it continues")

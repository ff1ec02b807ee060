"""The workflows that the members of `page_refunds.py` start."""

import sys
from contextlib import ExitStack

import pytest

from tests.e2e.web_ui.page_rig import Ui, process
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(300)


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    folder = tmp_path_factory.mktemp("page") / "refunds"
    with ExitStack() as cleanup:
        program = cleanup.enter_context(process(sys.executable, "tests/e2e/programs/page_refunds.py", folder))
        assert program.stdout.readline() == "ready\n"
        ui = Ui(cleanup, folder)
        block_until(lambda: len(ui.api("tasks?state=waiting&prefix=refund/")["tasks"]) == 5)
        yield ui


@pytest.mark.parametrize(
    ("token", "children"),
    [
        pytest.param("gus-one", {"waiting": 1}, id="a turn that started one"),
        pytest.param("gus-two", {"waiting": 2}, id="a later turn that started two"),
        pytest.param("gus-renews", {}, id="a turn that only set a timer"),
        pytest.param("gus-asks", {}, id="an open turn"),
        pytest.param("recall/named", {"waiting": 1}, id="an open workflow"),
        pytest.param("remark", {}, id="a message that waits for that workflow"),
        pytest.param("own-token", {"waiting": 1}, id="an open workflow with another token than its name"),
    ],
)
def test_the_list_counts_only_the_children_that_a_task_has_started(shop, token, children):
    rows = {row["token"]: row for row in shop.api("tasks?progress=1")["tasks"]}
    assert rows[token]["children"] == children


def test_a_later_page_of_a_task_does_not_show_the_children_of_other_tasks(tab):
    addresses = []
    tab.page.on("request", lambda sent: addresses.append(sent.url))
    tab.open("tasks/gus-renews?after=1")
    tab.shows("Renew", tab.card("What came of it"))
    # The children would be requested before the next poll of the task.
    with tab.page.expect_response("**/v1/tasks/gus-renews?*"):
        pass
    assert [address for address in addresses if "parent=" in address] == []


def test_the_page_of_a_workflow_offers_the_awaited_message(shop, tab):
    shop.give("member/ann", "AskRefunds", "ann-one", wait=True, names=["ann"])
    tab.open("agents/refund/ann")
    tab.shows("waits for Approval", tab.page.locator(".heading"))
    tab.press("Send a message")
    tab.expect(tab.page.locator("option:checked").first).to_have_text("Approval (awaited)")
    tab.page.get_by_label("By").fill("sue")
    tab.press("Send")
    tab.confirm("Send Approval")
    tab.shows("Approval was handled", tab.card("Reply"))

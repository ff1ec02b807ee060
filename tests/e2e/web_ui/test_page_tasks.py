"""The page of a large task, at the batch of `page_batch.py`."""

import sys
from contextlib import ExitStack

import pytest

from tests.e2e.web_ui.page_rig import Ui, process


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    folder = tmp_path_factory.mktemp("page") / "batch"
    with ExitStack() as cleanup:
        program = cleanup.enter_context(process(sys.executable, "tests/e2e/programs/page_batch.py", str(folder)))
        assert program.stdout.readline() == "ready\n"
        yield Ui(cleanup, folder)


@pytest.mark.timeout(300)
def test_a_batch_shows_its_progress_and_is_paused_retried_and_cancelled(shop, tab):
    shop.give("batch/1", "Start", "batch/7", plain=140, failing=7, asking=2)
    tab.open("tasks/batch%2F7")
    progress = tab.card("Progress")
    heading = tab.page.locator(".heading")
    tab.shows("document: 140 of 149 done", progress)
    tab.shows("LookupError: no such template", progress)
    tab.expect(progress.get_by_role("progressbar").first).to_have_attribute("aria-valuenow", "147")
    tab.expect(tab.page.get_by_text("Not reported")).to_have_count(2)
    tab.lacks(heading.get_by_role("link", name="Undo"))
    tab.expect(tab.card("Questions").locator("article")).to_have_count(2)
    tab.expect(tab.card("Dead letters").locator("article")).to_have_count(5)
    tab.follow("Older", tab.card("Dead letters"))
    tab.expect(tab.card("Dead letters").locator("article")).to_have_count(2)
    tab.expect(tab.page.locator(".lane")).to_have_count(100)
    tab.follow("Later turns")
    tab.expect(tab.page.locator(".lane")).to_have_count(50)

    tab.press("Pause")
    tab.shows("paused", heading)
    tab.press("Resume")
    tab.shows("Pause", heading)
    tab.press("Retry failed")
    tab.confirm("Retry failed")
    tab.shows("document: 147 of 149 done", progress)
    tab.press("Cancel task")
    tab.confirm("Cancel task")
    tab.shows("2 cancelled", progress)
    tab.lacks(heading.get_by_role("button"))


@pytest.mark.timeout(300)
def test_the_overview_counts_work_and_the_list_retries_and_cancels_many_tasks(shop, tab):
    for name in "abc":
        shop.give(f"document/bad-{name}", "Work", f"bulk-bad-{name}", how="failing")
    shop.give("document/slow", "Work", "bulk-asking", how="asking")
    shop.give("document/slow", "Work", "bulk-behind")
    tab.open("")
    tab.expect(tab.card("Work").locator("strong")).to_have_text(["0", "1", "1", "3"])
    tab.shows("peak", tab.card("Work"))

    tab.open("tasks?prefix=bulk-")

    def row(token):
        return tab.page.locator("tr", has_text=token)

    tab.shows("queued", row("bulk-behind"))
    tab.shows("document: 0 of 1 done", row("bulk-bad-a"))
    tab.page.get_by_label("Select bulk-bad-a").check()
    tab.lacks(tab.page.get_by_role("button", name="Cancel selected"))
    tab.press("Retry selected")
    tab.confirm("Retry 1 task")
    tab.shows("document: 1 of 1 done", row("bulk-bad-a"))
    tab.press("Retry all that match")
    tab.confirm("Retry 2 tasks")
    tab.shows("document: 1 of 1 done", row("bulk-bad-c"))
    tab.press("Cancel all that match")
    tab.confirm("Cancel 2 tasks")
    tab.shows("cancelled", row("bulk-behind"))
    tab.lacks(tab.page.locator(".heading").get_by_role("button"))

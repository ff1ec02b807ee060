"""The page of a large task, at the batch of `page_batch.py`."""

import sys
from contextlib import ExitStack

import pytest

from tests.e2e.test_page import Ui, browser, open_tab, operator, process, tab  # noqa: F401 - fixtures

# ruff: noqa: F811 - the tests take the imported fixtures


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    folder = tmp_path_factory.mktemp("page") / "batch"
    with ExitStack() as cleanup:
        program = cleanup.enter_context(process(sys.executable, "tests/e2e/page_batch.py", str(folder)))
        assert program.stdout.readline() == "ready\n"
        yield Ui(cleanup, folder)


@pytest.mark.timeout(300)
def test_a_batch_shows_its_progress_and_is_paused_retried_and_cancelled(shop, tab):
    shop.give("batch/1", "Start", "batch/7", plain=140, failing=7, asking=2)
    tab.open("tasks/batch%2F7")
    progress = tab.card("Progress")
    heading = tab.page.locator(".heading")
    tab.shows("141 of 150 messages done", progress)
    tab.shows("LookupError: no such template", progress)
    tab.expect(progress.get_by_role("progressbar")).to_have_attribute("aria-valuenow", "148")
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
    tab.shows("148 of 150 messages done", progress)
    tab.press("Cancel task")
    tab.confirm("Cancel task")
    tab.shows("2 cancelled", progress)
    tab.lacks(heading.get_by_role("button"))

"""The overview, the list and a task's page agree with each other and with the API, at the trips of `page_trips.py`."""

import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.e2e.web_ui.page_rig import Ui
from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT
from tests.support.servers.databases import postgresql_server
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(400)


@pytest.fixture(scope="module", params=["folder", "database"])
def shop(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("page") / "trips"
    with ExitStack() as cleanup:
        place = str(folder)
        if request.param == "database":
            place = f"postgresql://postgres@127.0.0.1:{cleanup.enter_context(postgresql_server()).port}/postgres"
        command = sys.executable, "tests/e2e/programs/page_trips.py", place
        options = {"cwd": ROOT, "env": ENVIRONMENT, "stdout": subprocess.PIPE, "text": True}
        subprocess.run([*command, "original"], input="", check=True, **options)
        program = cleanup.enter_context(subprocess.Popen([*command, "edited"], stdin=subprocess.PIPE, **options))
        cleanup.callback(program.kill)
        assert program.stdout.readline() == "ready\n"
        yield Ui(cleanup, None, f"--database={place}") if request.param == "database" else Ui(cleanup, folder)


def test_every_view_shows_the_same_substates_and_counts(shop, tab):
    def row(token):
        return tab.page.locator("tr", has_text=token)

    def sleeps():
        return any(wait["kind"] == "sleep" for wait in shop.api("task-status/stay/4711")["waits"])

    # An answer wakes a trip that has slept through the deploy, and so does a cancellation.
    for question in shop.api("questions")["questions"]:
        if question["agent"] == "trip/a":
            shop.ask(f"/v1/questions/{question['token']}/answer", {"answer": True})
    shop.api("tasks/trip/b/cancel", {})
    shop.give("desk/a", "Say", "sold-out", text="buy")
    shop.give("desk/b", "Say", "in-doubt", text="pay")
    block_until(lambda: shop.api("status")["waiting"]["count"])  # until it is parked, a later call can pass it
    shop.give("desk/b", "Say", "too-late", text="buy")
    shop.api("tasks/too-late/cancel", {})

    block_until(sleeps)
    tab.open("search?q=4711")
    tab.follow("stay/4711", tab.card("Tasks"))
    tab.expect(tab.page.locator(".substep").last).to_contain_text("more steps")
    shop.api("tasks/stay/4711/cancel", {})

    expected = {
        "trip/a": "held",
        "trip/b": "held",
        "stay/4711": "compensating",
        "sold-out": "rejected",
        "in-doubt": "waiting",
        "too-late": "cancelled before start",
    }
    tab.open("tasks")
    for token, substate in expected.items():
        tab.expect(row(token).locator(".badge").first).to_have_text(substate)
    tab.shows("ctx.now()", row("trip/a"))
    tab.page.get_by_role("link", name="Held", exact=True).click()
    tab.expect(tab.page.locator("tbody tr")).to_have_count(2)
    for token, substate in expected.items():
        tab.open(f"tasks/{token.replace('/', '%2F')}")
        tab.shows(token, tab.page.locator(".heading"))
        tab.expect(tab.page.locator(".heading .badge").first).to_have_text(substate)

    tab.open("")
    tab.shows("Waiting for people: 1 step in doubt, 2 blocked turns", tab.card("Health"))
    tab.expect(tab.card("Blocked turns").locator("article")).to_have_count(2)
    for title, count in (("Held", "2"), ("Compensating", "1")):
        tab.expect(tab.card("Work").locator("a", has_text=title).locator("strong")).to_have_text(count)

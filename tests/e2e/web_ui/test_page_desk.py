"""A day's work in the page, at the insurance desk of `page_desk.py`."""

import re
import sys
from contextlib import ExitStack

import pytest

from tests.e2e.web_ui.page_rig import Ui, process
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(300)


class Desk(Ui):
    def file(self, name, amount, story="", **labels):
        message = {"type": "File", "body": {"amount": str(amount), "story": story}, "labels": labels}
        self.api(f"agents/claim/{name}/messages", {**message, "token": f"claim-{name}", "call": True})

    def reply(self, name):
        return block_until(lambda: self.api(f"inputs/claim-{name}?wait=5s").get("reply"))

    def payments(self, name):
        return (self.folder / "bank").read_text().split().count(name)


@pytest.fixture(scope="module")
def desk(tmp_path_factory):
    folder = tmp_path_factory.mktemp("page") / "desk"
    with ExitStack() as cleanup:
        program = cleanup.enter_context(process(sys.executable, "tests/e2e/programs/page_desk.py", str(folder)))
        assert program.stdout.readline() == "ready\n"
        yield Desk(cleanup, folder)


@pytest.fixture(scope="module")
def shop(desk):
    """What `operator` logs in to."""
    return desk


@pytest.mark.parametrize(
    ("button", "typed", "says", "confirm", "reply"),
    [
        ("No", ' No "invoice". ', "will not call", "Refuse it", 'refused: No "invoice".'),
        ("No", "", "will not call", "Refuse it", "refused: "),
        ("Yes", "only for a no", "will call", "Allow it", "granted 7000"),
    ],
)
def test_an_approval_names_its_call_and_a_refusal_carries_its_reason(desk, tab, button, typed, says, confirm, reply):
    desk.file(name := f"tool{len(typed)}", 7000)
    block_until(lambda: desk.api(f"questions?agent=claim/{name}")["questions"])
    tab.open(f"tasks/claim-{name}")
    tab.shows(f"to claim/{name}", tab.page.locator("h1"))
    tab.page.get_by_label("Reason for a no").fill(typed)
    tab.press(button)
    tab.shows(f'claim/{name} {says}transfer(amount="7000")', tab.page.locator("dialog"))
    tab.confirm(confirm)
    assert desk.reply(name) == reply


@pytest.mark.thorough
def test_a_payment_in_doubt_is_not_shown_as_failed_or_as_a_duplicate_after_a_restore(desk, tab):
    before = desk.epoch()
    desk.file("doubt", 640, "It's a <b>pipe</b>.")
    tab.follow("task claim-doubt", tab.card("Steps in doubt"))
    tree = tab.card("What came of it")
    dialog = tab.page.locator("dialog")
    tab.shows("transferin doubt", tree)
    tab.lacks(tree.locator(".lanes .bad"))
    tab.shows("transfer raised ConnectionError", tab.card("Steps in doubt"))
    tree.locator(".lane", has_text="assessor").click()
    tab.shows("AskedIs this plausible?\nIt's a <b>pipe</b>.AnsweredPlausible", tree)

    tab.press("It did not happen")
    tab.shows("payout/doubt will call this now:transfer('doubt', Decimal('640'))", dialog)
    tab.confirm("Close")
    tab.page.get_by_label("Result").fill("T-9")
    tab.press("It happened")
    tab.shows('with the result "T-9"', dialog)
    tab.confirm("Yes, it happened")
    tab.shows("transfersettled", tree)
    tab.shows("letters/main", tree)
    tree.locator(".lane", has_text="payout").last.click()
    tab.shows("settled as done by operator, ran once", tree)

    desk.api(f"epochs/{before}/restore", {"wait": True})
    tab.shows("transferfrom the record", tree)
    tab.shows("stays done", tree)
    assert desk.payments("doubt") == 1


@pytest.mark.thorough
def test_a_recent_failure_links_to_its_dead_letter_and_traceback(desk, tab):
    for name, amount, customer in (("f1", 13, "Jörg & Co"), ("f2", 14, "Bo"), ("f3", 50, "Bo")):
        desk.file(name, amount, customer=customer)
        desk.reply(name)
    tab.follow("What failed today")
    listed = tab.page.locator("tbody .token")
    tab.expect(listed).to_have_text(["claim-f2", "claim-f1"])
    tab.page.get_by_label("When").select_option("yesterday")
    tab.shows("No such task was found")
    tab.follow("Show all")
    for typed, text in (("Bo", "such as customer=ann"), ("customer = Bo", "customer=Bo ×")):  # noqa: RUF001
        tab.page.get_by_label("Label", exact=True).fill(typed)
        tab.press("Filter")
        tab.shows(text)
    tab.expect(listed).to_have_text(["claim-f3", "claim-f2"])
    tab.page.get_by_label("Search").fill("customer=Jörg & Co")
    tab.expect(listed).to_have_text(["claim-f1"])
    tab.follow("to claim/f1")
    letters = tab.card("Dead letters")
    tab.expect(letters.locator(".lead")).to_have_text(["LookupError: no letter fits €13"])
    letters.get_by_text("Traceback", exact=True).click()
    tab.expect(letters.get_by_text("in on_pay")).to_be_visible()
    tab.press("Drop")
    tab.confirm("Drop")
    tab.shows("dropped by operator", tab.card("What came of it"))


@pytest.mark.thorough
def test_a_wrong_amount_is_reported_and_a_broken_rule_leads_to_its_task(desk, tab):
    desk.file("big", 80_000)
    offer = tab.item("Questions", "What do we offer?")
    offer.get_by_label("Amount").fill("60,000")
    tab.press("Answer")
    tab.shows("Amount must be a number such as 1.10.", offer)
    desk.epoch()
    offer.get_by_label("Amount").fill(" 60000.10 ")
    tab.press("Answer")
    tab.confirm("Send the answer")
    assert desk.reply("big") == "granted 60000.10"
    desk.epoch()
    tab.shows(f"--dir {desk.folder}", tab.card("Health"))
    tab.follow("See the rules")
    tab.expect(tab.card("budget").locator(".tasks .token")).to_have_text(["claim-big"])


@pytest.mark.thorough
def test_a_turn_that_sleeps_is_shown_at_its_agent_and_cancelled_there(desk, tab):
    desk.file("asleep", 3000)
    block_until(lambda: desk.epoch() and desk.api("agents?agent=claim/asleep&asleep=1")["agents"])
    tab.open("agents/claim/asleep")
    tab.shows("waits for an answer", tab.page.locator(".heading"))
    tab.press("Cancel turn")
    tab.confirm("Cancel turn")
    tab.shows("The turn of claim/asleep is cancelled.")
    tab.lacks(tab.card("Questions"))


@pytest.mark.thorough
def test_new_questions_do_not_displace_those_being_answered(desk, tab):
    def file(numbers):
        for number in numbers:
            desk.file(f"q{number}", 2000 + number)
            block_until(lambda: desk.api(f"questions?agent=claim/q{number}")["questions"])  # noqa: B023 - called here
        tab.shows(f"{numbers.stop} questions", tab.card("Health"))

    file(range(25))
    tab.shows("€2024", tab.card("Questions"))
    tab.press("No", tab.item("Questions", "€2005"))
    file(range(25, 55))
    for _ in range(2):
        tab.page.wait_for_event("response", lambda answer: "/questions?" in answer.url)
    tab.confirm("Send the answer")
    assert desk.reply("q5") == "refused"
    tab.open("tasks?state=waiting&prefix=claim-q")
    tab.expect(tab.page.locator("tbody tr")).to_have_count(50)
    tab.follow("Older")
    tab.expect(tab.page.locator("tbody tr")).to_have_count(4)
    tab.open("")
    for text in ("€2034", "€2000"):
        tab.follow("Older", tab.card("Questions"))
        tab.shows(text, tab.card("Questions"))


@pytest.mark.thorough
def test_the_page_fits_a_phone_and_hides_cluster_details_in_folder_mode(desk, open_tab):
    desk.file("phone", 100, "It fell.")
    desk.reply("phone")
    epoch = f"epochs/{desk.epoch()}"
    views = (
        f"tasks tasks/claim-phone agents agents/budget/main epochs {epoch} {epoch}/fork {epoch}/restore rules processes"
    )
    with open_tab(desk.link()) as tab:
        tab.shows("operator")
        tab.page.set_viewport_size({"width": 360, "height": 740})
        for view in ("", *views.split(), "team"):
            tab.open(view)
            tab.page.reload()
            tab.expect(tab.page.locator("h1")).to_be_visible()
            tab.lacks(tab.page.locator(".loading"))
            text = tab.page.locator("main").text_content()
            assert not re.findall(r"(?i)incarnation|topology|member|\bterm\b|participant|coordinator", text), view
            assert tab.page.evaluate("document.documentElement.scrollWidth") == 360, view
        tab.expect(tab.page.locator(".node")).to_have_count(6)
        for node in tab.page.locator(".node").all():
            box = node.bounding_box()
            assert 0 < box["x"] < 360 - box["width"]


@pytest.mark.thorough
def test_restore_skips_the_selected_input(desk, tab):
    before = desk.epoch()
    for name in ("kept", "bad"):
        desk.file(name, 7000)
    restore = f"/v1/epochs/{before}/restore"
    assert desk.ask(restore, {"leave_out": ["claim-bat"]})[1]["error"]["code"] == "no-later-input"
    assert desk.ask(restore, {"leave_out": [7]})[1]["error"]["code"] == "bad-leave-out"
    tab.open(f"epochs/{before}/restore")
    tab.page.get_by_label("claim-bad").check()
    tab.press(f"Go back to epoch {before}")
    tab.shows("without 1 input?", tab.page.locator("dialog"))
    tab.confirm("Go back")
    tab.shows(f"The team is back at epoch {before}, without 1 input.")
    error = block_until(lambda: desk.ask("/v1/inputs/claim-bad?wait=5s")[1].get("error"))
    assert error["code"] == "call-cancelled"
    assert "left out by the restore" in error["message"]
    block_until(lambda: desk.api("questions?agent=claim/kept")["questions"])
    assert desk.api("questions?agent=claim/bad")["questions"] == []
    tab.open(f"epochs/{before}/restore")
    tab.shows("left out by an earlier restore", tab.card("Input since"))

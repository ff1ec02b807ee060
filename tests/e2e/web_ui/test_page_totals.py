"""The web UI shows the money of `page_bank.py`."""

import sys
from contextlib import ExitStack

import pytest

from tests.e2e.web_ui.page_rig import Ui, process
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(300)

TOTAL = "90,071,992,547,409,931.25"


def test_a_quantity_is_shown_with_its_parts_and_has_no_number_while_it_has_doubts(open_tab, tmp_path):
    def pay(payer, to, amount, how):
        bank.give(f"account/{payer}", "Pay", payer, wait=how == "send", to=f"account/{to}", amount=amount, how=how)

    def part(title):
        return tab.card("money").get_by_role("group", name=title).locator("strong")

    with ExitStack() as cleanup:
        program = cleanup.enter_context(process(sys.executable, "tests/e2e/programs/page_bank.py", tmp_path))
        assert program.stdout.readline() == "ready\n"
        bank = Ui(cleanup, tmp_path)
        tab = cleanup.enter_context(open_tab(bank.link()))
        bank.epoch()
        tab.shows(TOTAL, tab.card("Totals"))
        tab.follow("money", tab.card("Totals"))

        # Bob's turn stays open after his call, so Ann's payment to him waits behind it.
        pay("bob", "cy", "20.50", "call")
        block_until(lambda: bank.api("questions")["questions"])
        pay("ann", "bob", "300", "send")
        bank.epoch()
        tab.expect(part("On its way")).to_have_text("300")
        tab.expect(part("In open turns")).to_have_text("-20.50")
        tab.expect(part("In states")).to_have_text("90,071,992,547,409,651.75")
        tab.expect(part("Total")).to_have_text(TOTAL)

        pay("dan", "cy", "7", "commit")
        block_until(lambda: len(bank.api("questions")["questions"]) == 2)
        bank.epoch()
        tab.expect(part("Total")).to_have_text("Uncertain")
        tab.shows("account/dan", tab.card("money").locator(".note"))
        tab.shows(f"It was {TOTAL} in epoch", tab.card("money"))
        tab.open("")
        tab.shows("uncertain", tab.card("Totals"))
        assert bank.api("rules") == {"rules": []}

        program.terminate()
        program.wait()
        tab.open("totals")
        tab.shows("may be out of date", tab.card("money"))

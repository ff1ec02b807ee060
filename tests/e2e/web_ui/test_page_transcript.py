"""The web UI shows a conversation as a transcript."""

import sys
from contextlib import ExitStack

import pytest

from tests.e2e.web_ui.page_rig import MARKUP, Ui, process


@pytest.mark.timeout(300)
def test_a_transcript_has_all_lines_in_order_and_as_text(open_tab, tmp_path):
    said = MARKUP + " word" * 1000
    with ExitStack() as cleanup:
        program = cleanup.enter_context(process(sys.executable, "tests/e2e/programs/page_chats.py", tmp_path, said))
        assert program.stdout.readline() == "ready\n"
        ui = Ui(cleanup, tmp_path)
        tab = cleanup.enter_context(open_tab(ui.link()))
        tab.shows("Overview")
        texts = tab.page.locator(".transcript-text")
        lines = [said, "{}", "paid", *(f"line {number}" for number in range(3, 120))]
        for address in ("listed/ann", "keyed/ann", f"keyed/ann?at={ui.epoch()}"):
            tab.open(f"agents/{address}")
            tab.lacks(texts)
            tab.follow("Transcript")
            tab.shows("Result of pay")
            assert texts.all_text_contents() == lines[:100]
            tab.follow("Next")
            tab.expect(texts).to_have_text(lines[100:])

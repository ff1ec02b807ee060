"""The guides lead from one to the next, and the way to a whole service stays short."""

import re
from itertools import pairwise

import pytest

from tests.support.manual.doc_pages import GUIDE, ROOT, blocks, service_guides

CONTENTS = (ROOT / "docs/README.md").read_text(encoding="utf-8")
PARTS_OF_A_SERVICE = {
    "agents": ["(Agent, kind=", "@handler", "value("],
    "a payment": ["ctx.step(charge"],
    "a workflow that answers": ["@workflow", "(Request[", "ctx.reply("],
    "a saga": ["ctx.saga()", "compensate="],
    "a chat whose tool calls an agent": ["@agent.tool", "current().call("],
    "a report": ["team.agents(", "team.total("],
    "a test": ["Cluster(", "simulate("],
    "a deploy": ["ctx.patched(", "ctx.added_step(", "$ cleancut check "],
}


def text_of(page):
    return (ROOT / "docs" / page).read_text(encoding="utf-8")


def test_the_path_to_a_whole_service_has_under_7000_words():
    """The README, code and tables count too."""
    assert service_guides()
    assert sum(len(text_of(page).split()) for page in ("../README.md", *service_guides())) < 7000


@pytest.mark.parametrize("part", PARTS_OF_A_SERVICE)
def test_the_path_shows_each_part_of_a_service_in_code_that_is_run(part):
    code = "".join(block.text for page in service_guides() for block in blocks(page, "python", "diff", "console"))
    assert [text for text in PARTS_OF_A_SERVICE[part] if text not in code] == []


def test_each_guide_links_to_the_next_in_the_contents():
    guides = GUIDE.findall(CONTENTS)
    assert guides
    for guide, following in pairwise(guides):
        assert re.findall(r"^Next: \[.+?\]\((.+?)\)", text_of(guide), re.MULTILINE) == [following], guide

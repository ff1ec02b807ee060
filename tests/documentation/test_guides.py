"""The guides lead from one to the next, and the way to a first service stays short."""

import re
from itertools import pairwise

from tests.support.manual.doc_pages import ROOT

CONTENTS = (ROOT / "docs/README.md").read_text(encoding="utf-8")
GUIDE = re.compile(r"^\d+\. \[.+?\]\((.+?)\)", re.MULTILINE)


def text_of(page):
    return (ROOT / "docs" / page).read_text(encoding="utf-8")


def test_the_path_to_a_first_service_has_at_most_7000_words():
    """Code and tables count too."""
    guides = GUIDE.findall(CONTENTS.partition("### Your first service")[2].partition("\n#")[0])
    assert {"agents.md", "workflows.md", "web-servers.md", "testing.md"} <= set(guides)
    assert sum(len(text_of(page).split()) for page in ("../README.md", *guides)) <= 7000


def test_each_guide_links_to_the_next_in_the_contents():
    guides = GUIDE.findall(CONTENTS)
    assert guides
    for guide, following in pairwise(guides):
        assert re.findall(r"^Next: \[.+?\]\((.+?)\)", text_of(guide), re.MULTILINE) == [following], guide

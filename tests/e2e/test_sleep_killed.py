"""Sleeping and forgotten agents of a real process that is killed, as the command shows them."""

from pathlib import Path

import pytest

from tests.e2e.test_one_folder import cleancut, start  # noqa: F401 - fixtures
from tests.waiting import block_until

pytestmark = pytest.mark.timeout(180)

PROGRAM = str(Path(__file__).with_name("sleep_program.py"))


@pytest.mark.parametrize("durability", ["turn", "epoch"])
def test_sleepers_go_on_after_a_kill_and_the_forgotten_stay_gone(start, cleancut, durability):  # noqa: F811
    def listed(options=""):
        names, after = [], ""
        while True:
            page = cleancut(f"agent list --limit 2 {options} {after}")
            names += [row["agent"].partition("/")[2] for row in page["agents"]]
            if not page["more"]:
                return " ".join(names)
            after = f"--after {page['after']}"

    program = start(durability, program=PROGRAM)
    program.order("hi a b c d@example.com ё")
    program.order("remind a")
    block_until(lambda: listed("--asleep") == "a b c d@example.com ё")
    assert listed("--kind desk") == "main"
    assert cleancut("agent forget chat/d@example.com")["forgotten"]
    cleancut("agent forget chat/d@example.com", code=3)
    cleancut("agent forget desk/main", code=6)
    assert program.order("bye c") == [["hi", "bye"]]
    program.order("again b new")
    program.crash()
    assert listed() == "a b new ё main"

    program = start(durability, program=PROGRAM)
    assert program.order("x b c ё") == [["hi", "again", "x"], ["x"], ["hi", "x"]]
    block_until(lambda: cleancut("epoch state latest chat/a")["fields"]["said"] == ["hi", "remind", "due"])
    assert listed("--kind chat") == "a b c new ё"


def test_a_forgotten_agent_leaves_the_store_that_it_shares_with_sleepers(start, cleancut):  # noqa: F811
    def stored():
        files = (each for each in Path("shop/store").rglob("*") if each.is_file())
        return any(b"s3cret" in each.read_bytes() for each in files)

    program = start("turn", program=PROGRAM)
    program.order("hi a b c")
    program.order("s3cret ann")
    block_until(lambda: len(cleancut("agent list --asleep")["agents"]) == 4)
    assert stored()
    cleancut("agent forget chat/ann")
    cleancut("policy set --keep-last 2 --keep-hourly 0 --keep-daily 0")
    for _ in range(3):
        program.order("more b")  # two epochs that differ are always kept
        cleancut("epoch trigger")
    block_until(lambda: cleancut("store gc --thorough") and not stored())
    assert program.order("x a") == [["hi", "x"]]

"""Sleeping and forgotten agents of a real process that is killed, as the command shows them."""

from contextlib import suppress
from pathlib import Path

import pytest

from protocol.epochs import layers
from protocol.limits import SLEEPERS_FILED_AT
from tests.support.live_files import contents
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(180)

PROGRAM = str(Path(__file__).parents[1] / "programs/sleep_program.py")


@pytest.mark.thorough(but=["turn"])
@pytest.mark.parametrize("durability", ["turn", "epoch"])
def test_sleepers_continue_after_a_kill_and_the_forgotten_stay_gone(start, cleancut, durability):
    def listed(options=""):
        names = []
        after = ""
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


@pytest.mark.thorough
def test_a_forgotten_agent_is_erased_from_a_store_shared_with_sleepers(start, cleancut):
    def stored():
        return any(b"s3cret" in data for data in contents("shop/store").values())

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


@pytest.mark.thorough
def test_filed_sleepers_survive_a_kill_encryption_a_collection_and_an_import(start, cleancut, monkeypatch):
    names = [str(number) for number in range(SLEEPERS_FILED_AT + 20)]

    def filed():
        (store,) = Path("shop/store").iterdir()
        return b"directory" in b"".join(map(unfolded, (store / "snapshots").glob("[0-9a-f]*")))

    def unfolded(path):
        with suppress(FileNotFoundError):
            return b"".join(layers._frames(path.read_bytes(), ""))
        return b""

    program = start("turn", program=PROGRAM)
    program.order(f"hi {' '.join(names)}")
    block_until(filed)
    cleancut("agent forget chat/2")
    program.order("again 1")
    cleancut("epoch trigger")
    program.crash()
    cleancut("keys encrypt")
    assert len(cleancut("agent list --limit 1000 --kind chat")["agents"]) == len(names) - 1

    program = start("turn", program=PROGRAM)
    cleancut("policy set --keep-last 2 --keep-hourly 0 --keep-daily 0")
    assert program.order("x 1") == [["hi", "again", "x"]]
    cleancut("epoch trigger")
    cleancut("store gc --thorough")
    for command in ("store check", "store usage", "backup backup"):
        cleancut(command)
    assert cleancut("epoch state latest chat/3")["fields"]["said"] == ["hi"]
    cleancut("epoch export latest --out all.cleancut")
    Path("copy").mkdir()
    cleancut("epoch import all.cleancut --trust --into copy/shop --live", None)
    monkeypatch.chdir("copy")
    assert start("turn", program=PROGRAM).order("y 1 2 3") == [["hi", "again", "x", "y"], ["y"], ["hi", "y"]]

"""Sleeping turns of a real process that is killed, as the command shows, answers and checks them."""

import json
from pathlib import Path

import pytest

from protocol.limits import SLEEPERS_FILED_AT
from tests.e2e.storage.folder_rig import lines
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(300)

PROGRAM = str(Path(__file__).parents[1] / "programs/waiting_program.py")


def listed(command, folder="shop"):
    rows = []
    before = ""
    while True:
        page = command(f"questions list --limit 200 {before}", folder)
        rows += page["questions"]
        if not page["more"]:
            return [(row["agent"], row["token"], row["task"], row["answer_schema"]) for row in rows]
        before = f"--before {page['before']}"


def fill(program, command, count):
    program.order(" ".join(["open", *map(str, range(count))]))
    block_until(lambda: program.order("look")["agents_asleep"] == count)
    command("epoch trigger")


@pytest.mark.thorough(but=["turn-3"])
@pytest.mark.parametrize(("durability", "count"), [("turn", 3), ("epoch", SLEEPERS_FILED_AT + 8)])
def test_sleeping_turns_are_listed_and_answered_across_kills(start, cleancut, durability, count):
    program = start(durability, program=PROGRAM)
    fill(program, cleancut, count)
    asked = listed(cleancut)
    assert len(asked) == count
    agent, token, task, schema = asked.pop(count // 2)
    assert schema == {"type": "integer"}
    assert f"How much for {agent}?" in json.dumps(cleancut(f"task show {task}"))
    cleancut(f"questions answer {token} 7")
    block_until(lambda: f"pay-{agent}-7" in lines("done") and not program.order("look")["steps_running"])
    program.crash()
    assert listed(cleancut) == asked
    assert f"How much for {asked[count // 2][0]}?" in json.dumps(cleancut(f"task show {asked[count // 2][2]}"))

    program = start(durability, program=PROGRAM)
    block_until(lambda: program.order("look")["agents_asleep"] == count)
    assert program.order("look")["agents_woken"] <= 1
    assert cleancut(f"epoch state latest {agent}")["fields"] == {"paid": 7}
    assert listed(cleancut) == asked
    assert len(cleancut("task list --state waiting --limit 2")["tasks"]) == 2
    block_until(lambda: cleancut("status")["waiting"]["questions"] == count - 1)
    assert len(lines("done")) == count + 1


@pytest.mark.thorough
def test_check_tries_filed_turns_and_a_copy_asks_their_questions_again(start, cleancut):
    count = SLEEPERS_FILED_AT
    program = start("turn", program=PROGRAM)
    fill(program, cleancut, count)
    program.end()
    cleancut("epoch verify latest")
    assert cleancut("check --app tests.e2e.programs.waiting_program:Claim")["tried"]["turns"] == count
    assert "would wait for other code" in json.dumps(
        cleancut("check --app tests.e2e.programs.waiting_program:Changed", code=1)
    )
    cleancut("epoch export latest --out all.cleancut")
    cleancut("epoch import all.cleancut --trust --into copy --live", None)
    program = start("turn", "copy", program=PROGRAM)
    block_until(lambda: program.order("look")["agents_asleep"] == count)
    asked = listed(cleancut, "copy")
    assert len(asked) == count
    cleancut(f"questions answer {asked[0][1]} 7", "copy")
    # As for any open turn, the original may have continued after the epoch.
    block_until(lambda: [row["agent"] for row in cleancut("steps list --in-doubt", "copy")["effects"]] == [asked[0][0]])
    assert len(lines("done")) == count
    cleancut("epoch verify latest", "copy")

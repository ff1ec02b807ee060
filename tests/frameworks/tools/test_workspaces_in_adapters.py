"""Real processes are killed while their tools write files."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.folders import read
from tests.support.manual.doc_pages import ROOT
from tests.support.waiting import block_until

CHAT = "tests.frameworks.programs.workspace_programs:chat"


def call(tool, **arguments):
    return f"{tool}({json.dumps(arguments)})"


@pytest.mark.thorough
@pytest.mark.parametrize("framework", ["deepagents", "pydantic_ai", "openai_agents"])
def test_a_killed_command_takes_effect_once_in_the_folder_of_its_conversation(rig, framework):
    texts = {"ann": "DO shell(a) | shell(b)", "bob": "DO shell(c)"}
    rig.kill_at("note b", CHAT, framework, texts)
    rig.run(CHAT, framework, texts)
    assert read(rig.folder / "projects") == {"ann/notes": b"a\nb\n", "bob/notes": b"c\n"}
    assert rig.tool_calls() == {"note a": 1, "note b": 1, "note c": 1}


def test_the_file_tools_of_deepagents_continue_after_a_kill(rig):
    edit = call("edit_file", file_path="/a", old_string="tea", new_string="tea and milk")
    texts = {"ann": f"DO {call('write_file', file_path='/a', content='tea')} | {edit}"}
    for label in ("write", "edit"):
        rig.kill_at(label, CHAT, "deepagents", texts)
    assert "Error" not in rig.run(CHAT, "deepagents", texts)[0]
    assert read(rig.folder / "projects") == {"ann/a": b"tea and milk"}


@pytest.mark.skipif(not Path("/proc/self").exists(), reason="needs /proc")
def test_a_shell_that_outlives_its_killed_parent_is_ended_before_the_files_are_restored(rig):
    mark = rig.folder / "mark"
    script = rig.folder / "script"
    script.write_text(f"""echo one >> notes
        test -e {mark} || for i in $(seq 1000); do echo late >> notes; echo $$ >> {mark}; sleep 0.03; done
        echo two >> notes""")
    texts = {"ann": f"DO {call('execute', command=f'sh {script}')}"}
    first = rig.start(CHAT, "deepagents", texts)
    block_until(mark.exists, "the command runs")
    first.kill()
    second = rig.start(CHAT, "deepagents", texts)
    second.result()
    assert f"process {mark.read_text().split()[0]} ('sh') is still using" in second.output
    assert "killing it" in second.output
    assert read(rig.folder / "projects") == {"ann/notes": b"one\ntwo\n"}


@pytest.mark.thorough
@pytest.mark.parametrize(("end", "names"), [("approve", "ab"), ("stop", "a")])
def test_what_a_person_edits_while_the_turn_sleeps_stays(rig, end, names):
    text = f"DO {call('write_file', file_path='/a', content='tea')} | {call('execute', command='cp a b')}"
    rig.run("tests.frameworks.programs.workspace_programs:review", text, end)
    assert read(rig.folder / "projects/ann") == dict.fromkeys(names, b"tea and jam ")


# --- examples/coders ---

ONE = [
    "writer/ann/shop.py: return sum(prices)",
    "writer/ann/CHANGES: Write total(prices): done",
    "reviewer/ann/REVIEWS: review 1: passed",
]
TWO = [ONE[0] + " // 2", ONE[1] + " | Give everybody half off: done", ONE[2] + " | review 2: failed"]


def demo(folder, *options):
    command = [sys.executable, ROOT / "examples/coders/demo.py", folder, *options]
    done = subprocess.run(
        command, capture_output=True, text=True, env=os.environ | {"LANGSMITH_TRACING": "false"}, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert [line.strip() for line in done.stdout.splitlines()[-7:]] == [*TWO, "undo m2", *ONE]
    assert done.stdout.count("kill -9") == (0 if options else 2)
    return read(folder / "writer"), read(folder / "reviewer")


@pytest.mark.thorough
@pytest.mark.timeout(600)
def test_the_workspace_demo_gives_the_same_result_with_and_without_kills(tmp_path):
    assert demo(tmp_path / "killed") == demo(tmp_path / "calm", "--no-kills")

"""`cleancut files`, and changed files in `epoch diff` and on the page, for a real program."""

import base64
import json
import os
import shlex
import sys
from contextlib import ExitStack

import pytest

from coordinator.cli.root import run
from tests.e2e.web_ui.page_rig import MARKUP, Ui
from tests.support.folders import FOLDER, read, write
from tests.support.programs.coder_program import Program

FIRST = {
    "src/main.py": b"one\n",
    "src/run": ("executable", b"\x1b[2J\n"),
    "empty": FOLDER,
    "up": ("link", b".."),
    os.fsdecode(b"odd\xff\n"): bytes(range(256)) * 2000,
}


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    made = Program(tmp_path_factory.mktemp("files"))

    def savepoint(name):
        for words in (["trigger", "--wait"], ["pin", "latest", name]):
            assert run(["epoch", *words, "--timeout=100", f"--dir={made.root / 'data'}"]) == 0

    try:
        made.order("rest")
        savepoint("nobody")
        write(made.work, FIRST)
        made.order("task", "m1", {"changes": []})
        savepoint("first")
        made.order("task", "m2", {"changes": [(True, "append", "src/main.py", f"{MARKUP}\n")]})
        made.order("task", "m3", {"changes": [(True, "write", "draft", "given up")], "fails": True})
        write(made.work, {"notes": b"a person's\n"})
        made.order("task", "m4", {"changes": [(True, "remove", "up", "")]})
        savepoint("last")
        yield made
    finally:
        made.kill()


@pytest.fixture
def cleancut(program, capsysbinary, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)

    def command(words, code=0):
        ended = run([*shlex.split(words), f"--dir={program.root / 'data'}"])
        said = capsysbinary.readouterr()
        assert ended == code, said
        return json.loads(said.out) if "--json" in words else os.fsdecode(said.err if code else said.out)

    return command


def test_files_are_listed_and_shown_by_the_names_in_the_list(cleancut, monkeypatch):
    listed = cleancut("files list coder/ann --epoch first --json")["files"]
    assert [row["path"] for row in listed] == ["empty", r"odd\xff\n", "src", "src/main.py", "src/run", "up"]
    assert cleancut("files list coder/ann ./src/").split()[-4:] == ["executable", "5", "B", "src/run"]
    assert os.fsencode(cleancut(r"files show coder/ann 'odd\xff\n'")) == bytes(range(256)) * 2000
    assert base64.b64decode(cleancut("files show coder/ann up --epoch first --json")["base64"]) == b".."
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert cleancut("files show coder/ann src/run") == "\\x1b[2J\n"
    assert "binary" in cleancut(r"files show coder/ann 'odd\xff\n'", 6)


def test_a_copy_is_exact_and_overwrites_nothing(cleancut, tmp_path):
    cleancut("files get coder/ann --epoch first --out .")
    for words in ("--out .", "src/main.py --out src", "src --out up", "notes --out src/run"):
        assert "already exists" in cleancut(f"files get coder/ann {words}", 6)
    assert read(tmp_path) == FIRST
    cleancut("files get coder/ann notes --out new/name")
    assert read(tmp_path / "new") == {"name": b"a person's\n"}


def test_replaced_files_can_be_retrieved(cleancut):
    [line] = [
        text_line for text_line in cleancut("files list coder/ann --trees").splitlines() if "replaced" in text_line
    ]
    assert cleancut(f"files show coder/ann draft --tree {line[3:15]}") == "given up"


@pytest.mark.parametrize(
    ("words", "paths"),
    [
        ("--since first", ["notes", "src/main.py", "up"]),
        ("up --since first", ["up"]),
        ("src --since nobody --epoch first", ["src/main.py", "src/run"]),
        ("--since last", []),
        ("--input m2", ["src/main.py"]),
        ("--input m4", ["up"]),
        ("--before m2", ["notes", "src/main.py", "up"]),
    ],
)
def test_a_difference_has_the_changed_files(cleancut, words, paths):
    found = cleancut(f"files diff coder/ann {words} --exit-code --json", int(bool(paths)))
    assert [file["path"] for file in found["files"]] == paths


def test_both_commands_show_the_lines(cleancut):
    lines = ["changed file src/main.py", "  @@ -1,1 +1,2 @@", "   one", f"  +{MARKUP}"]
    assert cleancut("files diff coder/ann src --since first").splitlines()[:-1] == lines
    said = cleancut("epoch diff first last")
    assert "~ files: 3 files" in said
    assert "\n    ".join(lines) in said
    assert "removed folder empty" in cleancut("epoch diff first nobody")


@pytest.mark.parametrize(
    ("words", "code", "says"),
    [
        ("list coder/bob", 3, "holds no agent"),
        ("list coder/ann --field x", 2, "one of these: files"),
        ("list coder/ann --before m9", 3, "--trees"),
        ("list coder/ann --tree b3:", 2, "is ambiguous"),
        ("list coder/ann --before m1 --input m2", 2, "only one"),
        ("show coder/ann src", 2, "is a folder"),
        ("show coder/ann ../x", 3, "has no ../x"),
        ("show coder/ann up/ann/src/run --epoch first", 3, "has no up/"),
        ("diff coder/ann scr --since first", 3, "has no scr"),
        ("diff coder/ann", 2, "--since EPOCH"),
    ],
)
def test_a_mistake_is_reported(cleancut, words, code, says):
    assert says in cleancut(f"files {words}", code)


@pytest.fixture(scope="module")
def shop(program):
    """What `operator` logs in to."""
    with ExitStack() as cleanup:
        yield Ui(cleanup, program.root / "data")


@pytest.mark.thorough
def test_the_page_shows_changed_lines_as_text(cleancut, tab):
    first, last = (cleancut(f"files list coder/ann --epoch {name} --json")["epoch"] for name in ("first", "last"))
    for until in (f"&at={last}", ""):
        tab.open(f"agents/coder/ann?tab=changes&since={first}{until}")
        tab.page.reload()
        tab.expect(tab.card("Workspace files").locator("pre .good")).to_have_text(["+a person's", f"+{MARKUP}"])
        assert tab.page.evaluate("window.hit") is None


@pytest.mark.thorough
def test_the_page_undoes_only_what_its_preview_has_shown_and_redoes_it(program, tab):
    present = read(program.work)
    tab.open("tasks/m2")
    tab.follow("Undo")
    tab.shows(f"-{MARKUP}", tab.card("Workspace files of coder/ann"))
    tab.shows("step change", tab.card("Already done: any effects outside workspaces remain"))
    program.order("task", "m5", {"changes": []})
    tab.press("Undo")
    tab.confirm("Undo")
    tab.shows("New: Covers 1 message of task m5", tab.card("What would happen"))
    assert read(program.work) == present
    tab.confirm("Undo")
    tab.follow("Redo")
    assert read(program.work) == FIRST | {"notes": b"a person's\n"}
    tab.press("Redo")
    tab.confirm("Redo")
    tab.shows("Undo…")
    assert read(program.work) == present


@pytest.mark.thorough
def test_the_page_limits_the_undo_of_a_tied_task_to_one_agent(program, shop, tab):
    shop.give("coder/cy", "Delegate", "c1", wait=True, to="coder/di")
    shop.give("coder/di", "Task", "d1", wait=True, changes=[])
    tab.open("tasks/c1/undo")
    tab.shows("coder/di", tab.card("What would happen").locator(".note"))
    tab.lacks(tab.page.get_by_role("button", name="Undo"))
    tab.page.get_by_label("Change only coder/cy").click()
    tab.shows("helper", tab.card("State"))
    tab.shows("reminder", tab.card("Timers"))
    tab.press("Undo")
    tab.confirm("Undo")
    tab.shows("Undone at coder/cy.")
    assert shop.field("coder/cy", "helper") == ""
    assert read(program.root / "projects/di") == {"help": b""}

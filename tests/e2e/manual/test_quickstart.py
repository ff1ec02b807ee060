"""``cleancut quickstart`` as a newcomer runs it."""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.manual.doc_pages import ROOT
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(600)


class Newcomer:
    """Works in a project of `cleancut new`, whose agents.py has the name of the OpenAI Agents SDK's package."""

    def __init__(self, folder):
        self.project, self.temporary, self.site = (folder / name for name in ("project", "tmp", "site"))
        for path in (self.project, self.temporary, self.site):
            path.mkdir()
        (self.project / "agents.py").write_text("raise SystemExit('a file of the user has been imported')")
        self.environment = os.environ | {
            "TMPDIR": str(self.temporary),
            "PYTHONPATH": f"{self.project}{os.pathsep}{self.site}",
            "CLEANCUT_COORDINATORS": "127.0.0.1:1",
            **dict.fromkeys(("HTTP_PROXY", "http_proxy"), "http://127.0.0.1:1"),
        }

    def start(self, *options):
        command = [sys.executable, "-m", "cleancut", "quickstart", *options]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return subprocess.Popen(command, cwd=self.project, env=self.environment, text=True, **pipes)

    def run(self, *options, code=0):
        with self.start(*options) as process:
            out, err = process.communicate()
        assert process.returncode == code, out + err
        assert not self.left_behind()
        return out, err

    def processes(self):
        def is_ours(path):
            try:
                return f"TMPDIR={self.temporary}".encode() in path.read_bytes().split(b"\0")
            except OSError:
                return False

        return [*filter(is_ours, Path("/proc").glob("[0-9]*/environ"))]

    def left_behind(self):
        files = [path for path in self.project.iterdir() if path.name != "agents.py"]
        return [*self.processes(), *self.temporary.iterdir(), *files]


@pytest.fixture
def newcomer(tmp_path):
    return Newcomer(tmp_path)


def test_from_a_wheel_a_team_of_all_frameworks_pays_twice_only_without_cleancut(newcomer, tmp_path):
    subprocess.run([sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path], cwd=ROOT, check=True)
    shutil.unpack_archive(next(tmp_path.glob("*.whl")), newcomer.site, "zip")
    page = "coordinator/runtime/api/web"
    ours, packed = ({file.relative_to(top) for file in (top / page).rglob("*")} for top in (ROOT, newcomer.site))
    assert packed == ours
    books = json.loads(newcomer.run("--framework", "mixed", "--json")[0])
    reply = "Paid for tea. Paid for cups. Paid for cake. Paid for delivery."
    assert books == {
        "frameworks": {"desk": "langgraph", "buyer": "pydantic-ai", "courier": "openai-agents"},
        "without": {
            "shop": {"tea": 2, "cups": 2, "cake": 1, "delivery": 1},
            "cents": 6200,
            "answered": {"desk": 3, "buyer": 6, "courier": 2},
            "cut_off": 1,
            "reply": reply,
        },
        "with": {
            "shop": {"tea": 1, "cups": 1, "cake": 1, "delivery": 1},
            "cents": 3950,
            "answered": {"desk": 3, "buyer": 4, "courier": 2},
            "cut_off": 1,
            "reply": reply,
        },
    }


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("number", "line"), [(signal.SIGINT, "With Cleancut"), (signal.SIGTERM, "kill -9"), (signal.SIGKILL, "kill -9")]
)
def test_a_signal_leaves_nothing_behind(newcomer, number, line):
    with newcomer.start("--framework", "plain") as process:
        assert any(line in text_line for text_line in process.stdout)
        assert any("the shop charges" in text_line for text_line in process.stdout)
        process.send_signal(number)
        _, err = process.communicate()
    if number == signal.SIGKILL:  # nobody can remove the folder
        block_until(lambda: not newcomer.processes(), "the processes end")
    else:
        assert process.returncode == 128 + number
        assert err == ""
        assert not newcomer.left_behind()


@pytest.mark.thorough
def test_closed_output_pipe_ends_the_quickstart_quietly(newcomer):
    with newcomer.start("--framework", "plain") as process:
        assert any("Without Cleancut" in line for line in process.stdout)
        process.stdout.close()
        assert process.stderr.read() == ""
    assert not newcomer.left_behind()


@pytest.mark.thorough
def test_the_first_installed_framework_is_taken_and_a_broken_one_is_reported(newcomer):
    (newcomer.site / "langgraph").mkdir()
    (newcomer.site / "langgraph/__init__.py").touch()
    (newcomer.site / "langchain_core.py").touch()
    (newcomer.site / "langgraph-9.dist-info").mkdir()
    (newcomer.site / "langgraph-9.dist-info/METADATA").write_text("Name: langgraph\nVersion: 9\n")
    out, err = newcomer.run(code=1)
    assert "in langgraph 9." in out
    assert "does not work with langgraph 9" in err
    assert "--framework plain" in err

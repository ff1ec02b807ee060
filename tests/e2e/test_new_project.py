"""The first instructions of a project from `cleancut new`, and what `cleancut dev` watches."""

import contextlib
import json
import os
import re
import subprocess
import sys
from urllib.request import urlopen

import pytest
from watchfiles import Change

from coordinator.cli.commands.development.dev import edit_filter
from simulations.processes.demo.ports import free_ports
from tests.support.waiting import block_until


def test_the_first_order_of_a_new_project_is_done(tmp_path):
    cleancut = [sys.executable, "-m", "cleancut"]
    subprocess.run([*cleancut, "new", tmp_path], check=True)
    first_command = re.search(r"cleancut (dev \S+)", (tmp_path / "README.md").read_text())[1].split()
    (port,) = free_ports(1)

    def request(path, body=None):
        with contextlib.suppress(OSError), urlopen(f"http://127.0.0.1:{port}{path}", body) as response:
            return json.load(response)

    with contextlib.ExitStack() as running:
        for command in ([*cleancut, *first_command, "--no-open", "--port", "0"], [sys.executable, "web.py"]):
            process = subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"PORT": str(port)})
            running.callback(running.enter_context(process).terminate)
        block_until(lambda: request("/orders", b'{"id": "o1", "occasion": "birthday", "cents": 500}'), seconds=90)
        block_until(lambda: request("/orders/o1") == {"state": "done"}, seconds=60)


@pytest.mark.parametrize(
    ("path", "reloads"),
    [
        ("app.py", True),
        ("prompts/system.md", True),
        ("system_prompt.txt", True),
        ("mail.jinja", True),
        ("rules/limits.json", True),
        ("rules/.limits.json.swp", False),
        ("rules/books.db-wal", False),
        ("reports/today.md", False),
        ("state/workspaces/tool.py", False),
    ],
)
def test_dev_reloads_for_code_prompts_and_watched_files_but_not_for_output(tmp_path, monkeypatch, path, reloads):
    monkeypatch.chdir(tmp_path)
    is_edit = edit_filter((tmp_path, tmp_path / "rules"), tmp_path / "state")
    assert is_edit(Change.modified, str(tmp_path / path)) == reloads

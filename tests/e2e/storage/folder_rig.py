"""Starts a program with ``folder=`` as a real process, and runs commands on its folder."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from coordinator.cli.root import run

PROGRAM = str(Path(__file__).parents[1] / "programs/folder_program.py")


class Process(subprocess.Popen):
    def order(self, names=""):
        print(names, file=self.stdin, flush=True)
        line = self.stdout.readline()
        assert line, self.stderr.read()
        return json.loads(line)

    def crash(self):
        self.kill()
        self.wait()

    def end(self):
        return self.communicate()[1]


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    started = []

    def start(*arguments, program=PROGRAM):
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        started.append(Process([sys.executable, program, *arguments], text=True, **pipes))
        return started[-1]

    yield start
    for process in started:
        with process:
            process.kill()


@pytest.fixture
def cleancut(capsys):
    def cleancut(command, folder="shop", *, code=0):
        ended = run([*command.split(), "--json", *(("--dir", folder) if folder else ())])
        said = capsys.readouterr()
        assert ended == code, said
        return json.loads(said.out)

    return cleancut


def lines(name):
    return Path(name).read_text().replace('"', "").split() if Path(name).exists() else []


FEW = "--keep-last 3 --keep-hourly 0 --keep-daily 0"


def work(program, cleancut, names, folder="shop"):
    for name in names:
        program.order(name)
        cleancut("epoch trigger", folder)

"""A program with a workspace is killed, copied and checked."""

import asyncio
import json
import math
import os
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from cleancut import Participant
from simulations.processes.demo.ports import free_ports
from tests.e2e.programs import coder_program
from tests.support.folders import read, write
from tests.support.waiting import until

SECRET = "tea-4f1c9a"
WORK = (
    f"echo {SECRET} | rev >> a; echo ran >> $HERE/calls",
    "echo 2 >> a; mkdir $HERE/killed && kill -9 $PPID",
    "cat a turns",
)
DONE = f"{SECRET[::-1]}\n2\nx"


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HERE", str(tmp_path))
    shutil.copy(coder_program.__file__, "coder.py")


def python(*arguments, code=0):
    done = subprocess.run([sys.executable, *arguments], capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout


def coder(token, *commands, code=0, folder="data", **settings):
    return python(
        f"{os.environ['HERE']}/coder.py", json.dumps({"folder": folder, **settings}), token, *commands, code=code
    )


def command(line):
    return python("-m", "cleancut", *line.split())


@pytest.mark.thorough(but=["turn"])
@pytest.mark.parametrize("durability", ["turn", "epoch"])
def test_after_a_kill_in_a_command_the_log_alone_has_the_files(durability):
    coder("1", *WORK, code=-9, durability=durability)
    shutil.rmtree("projects")
    assert coder("1", *WORK, durability=durability) == DONE
    assert Path("calls").read_text() == "ran\n"


@pytest.mark.thorough
def test_files_are_encrypted_backed_up_exported_and_collected_and_no_trial_touches_the_folder(tmp_path):
    coder("0", "head -c 3000000 /dev/urandom > large; rm turns")
    command("keys encrypt --dir data")
    coder("1", *WORK, code=-9)
    left = read(tmp_path / "projects")
    command("backup saved --dir data")
    command("check --app coder:Coder --dir data")
    assert read(tmp_path / "projects") == left
    assert coder("1", *WORK) == DONE
    coder("2", "rm large")
    holders = [name for name, data in read(tmp_path / "data").items() if SECRET[::-1].encode() in data]
    assert all("/log/" in name for name in holders), "only the reply is there, in plain"
    command("store gc --dir data")
    command("store check --dir data")
    command("epoch export latest --out one.cleancut --dir data")
    command("keys public --out key --dir data")
    command("epoch import one.cleancut --key key --into imported")
    assert command("files show coder/ann a --dir imported") == DONE[:-1]
    shutil.rmtree("projects")
    command("recover --from saved --dir again")
    assert coder("1", *WORK, folder="again") == DONE
    assert (tmp_path / "projects/ann/large").stat().st_size == 3000000


@pytest.mark.thorough
async def test_pages_and_packs_are_deleted_with_their_epochs():
    def size(folder):
        with suppress(FileNotFoundError):
            return sum(path.stat().st_size for path in Path("data", folder).rglob("*") if path.is_file())
        return math.inf

    async with Participant(hosts=[coder_program.Coder], folder="data") as host:
        await asyncio.to_thread(command, "policy set --dir data --keep-last 1 --keep-hourly 0 --keep-daily 0")
        for line in ("head -c 3000000 /dev/urandom > large; echo kept > a", "rm large", "true"):
            await host.call("coder/ann", coder_program.Work([line]))
            await asyncio.to_thread(command, "epoch trigger --dir data")

        async def collected():
            for line in ("store gc --dir data", "epoch trigger --dir data"):
                await asyncio.to_thread(command, line)
            return size("store") + size("local") < 1000000

        await until(collected)
    shutil.rmtree("projects")
    assert coder("1", "cat a turns") == "kept\nxxxx"


@pytest.mark.thorough
@pytest.mark.parametrize("option", ["", "--do-repeatable"])
async def test_a_fork_continues_in_a_copy_of_the_folder(tmp_path, option):
    async def run(line):
        return await asyncio.to_thread(command, line)

    async with Participant(hosts=[coder_program.Coder], folder="data") as host:
        work = coder_program.Work(
            [
                "echo 1 >> a",
                "for i in $(seq 3000); do test -e $HERE/go || sleep 0.02; done; echo 2 | tee -a a $HERE/calls",
            ]
        )
        await host.ingest("coder/ann", work, token="1")
        await until(Path("projects/ann/a").exists)
        await run("epoch trigger --dir data --name half")
        write(tmp_path, {"go": b""})
        await host.call("coder/ann", coder_program.Work(["echo 3 >> a"]))
    before = read(tmp_path / "projects")
    await run("keys init try --cluster try --durability turn --coordinators c1=127.0.0.1:{}:{}".format(*free_ports(2)))
    said = await run(f"epoch fork half --dir data --into try {option}")
    assert ("cannot confine" in said) == bool(option)
    assert ("untouched" in said) == (not option)
    leader = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "cleancut", "coordinator", "--config", "try/c1.toml"
    )
    try:
        async with Participant(hosts=[coder_program.Coder], folder="try", id=host.id, local="data/local") as fork:
            await fork.wait_member()
            await fork.wait_idle()
            copy = Path(f"data/local/.forks/try/{host.id}.workspaces/coder/files/ann")
            assert read(copy) == {"a": b"1\n2\n", "turns": b"x"}
            if option:
                assert await fork.call("coder/ann", coder_program.Work(["cat a $HERE/calls; rm a"])) == "1\n2\n2\n"
    finally:
        leader.kill()
        await leader.wait()
    assert read(tmp_path / "projects") == before

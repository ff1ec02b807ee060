"""Gives a writer and a reviewer two requests, kills each in the middle of a command, and undoes the second request.

pip install '.[langgraph]' -r examples/coders/requirements.txt
python examples/coders/demo.py ./try
"""

import argparse
import asyncio
import os
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from stand_in import REQUESTS, script

from cleancut import Client
from cleancut.testing import StandInModel

HERE = Path(__file__).resolve().parent
NOTES = {"writer": Path("writer/ann/CHANGES"), "reviewer": Path("reviewer/ann/REVIEWS")}
PROGRAMS = {name: [str(HERE / f"{name}.py"), "cluster"] for name in NOTES}
PROGRAMS["coordinator"] = ["-m", "cleancut", "coordinator", "--config", "cluster/c1.toml"]
running: dict[str, subprocess.Popen[bytes]] = {}


def start(name: str) -> None:
    with Path(f"{name}.log").open("a") as log:
        running[name] = subprocess.Popen([sys.executable, *PROGRAMS[name]], stdout=log, stderr=log)


def stop(name: str) -> None:
    running[name].terminate()
    try:
        running[name].wait(30)
    except subprocess.TimeoutExpired:
        running[name].kill()


def watch(victims: set[str]) -> None:
    """Kill each victim once, when its command has written half a line."""
    for name, process in list(running.items()):
        if process.poll() is not None:
            sys.exit(f"the {name} has ended:\n{Path(f'{name}.log').read_text()[-2000:]}")
        if name in victims and NOTES[name].exists() and NOTES[name].read_text().endswith(": "):
            process.kill()
            process.wait()
            print(f"  kill -9: the {name} dies in the middle of a command, and is started again")
            victims.remove(name)
            start(name)


def show() -> None:
    for path in (Path("writer/ann/shop.py"), *NOTES.values()):
        lines = path.read_text().splitlines() if path.exists() else []
        print(f"  {path}: {' | '.join(lines[-1:] if path.suffix else lines).strip()}")


async def story() -> None:
    async with Client(folder="cluster") as team:
        for number, request in enumerate(REQUESTS, 1):
            print(f"m{number}: {request}")
            print(" ", await team.call("writer/ann", request, token=f"m{number}", timeout=600))
        show()
        print("undo m2")
        await team.undo("writer/ann", "m2")
        show()


async def watched(victims: set[str]) -> None:
    while not all("is ready" in Path(f"{name}.log").read_text() for name in NOTES):  # noqa: ASYNC240 - small files
        watch(victims)
        await asyncio.sleep(0.05)
    told = asyncio.create_task(story())
    while not (await asyncio.wait([told], timeout=0.05))[0]:
        watch(victims)
    await told


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="a new folder for the cluster, the workspaces and the logs")
    parser.add_argument("--no-kills", action="store_true")
    parser.add_argument("--model", help="a real one, with OPENAI_API_KEY. Its commands run here, without a sandbox")
    given = parser.parse_args()
    if given.folder.exists():
        parser.error(f"{given.folder} exists: specify a new folder")
    given.folder.mkdir(parents=True)
    os.chdir(given.folder)
    with socket.create_server(("127.0.0.1", 0)) as raft, socket.create_server(("127.0.0.1", 0)) as http:
        address = f"c1=127.0.0.1:{raft.getsockname()[1]}:{http.getsockname()[1]}"
    init = f"-m cleancut keys init cluster --durability turn --coordinators {address}"
    subprocess.run([sys.executable, *init.split()], check=True, capture_output=True)
    with ExitStack() as stack:
        os.environ["MODEL"] = given.model or "stand-in"
        if given.model is None:
            os.environ.update(stack.enter_context(StandInModel(script)).environment, no_proxy="127.0.0.1")
        for name in ("coordinator", *NOTES):
            start(name)
            stack.callback(stop, name)
        asyncio.run(watched(set() if given.no_kills else set(NOTES)))


if __name__ == "__main__":
    main()

"""A program with one folder, whose agents change their files as they are told.

`Program` runs it, and can have it die anywhere.
"""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import msgspec

from cleancut import Agent, Context, Participant, Rejected, handler, value, workspace
from cleancut.adapters import ToolRules, tool_step

fuse = [0]
"""The process kills itself when it has passed so many more points."""


def point():
    fuse[0] -= 1
    if fuse[0] == 0:
        os.kill(os.getpid(), signal.SIGKILL)


def let_person_save(moment):
    """If a test has a file of this name with a person's command, run that once."""
    script = Path(f"during {moment}")
    if script.exists():
        command = script.read_text()
        script.unlink()
        run_command(command, Path("projects/ann"))


def run_command(command: str, folder: Path) -> str:
    return subprocess.run(["sh", "-c", command], cwd=folder, capture_output=True, text=True, check=False).stdout


async def search() -> None:
    let_person_save("search")


def watch(event, arguments):
    """Cleancut's own writes to a workspace are points too. Only they name a folder by its descriptor."""
    if event == "os.setxattr" and b"begun_from" in arguments[2]:  # a checkout is planned, and about to begin
        let_person_save("checkout")
    if event == "os.setxattr" or (event in {"os.rename", "os.remove", "os.mkdir", "os.rmdir"} and arguments[-1] >= 0):
        point()


def remove(path):
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def change(root, how, name, text):
    """To append or to flip the executable bit twice is not the same as once."""
    if how == "shell":
        for command in text.split(";"):
            subprocess.run(["sh", "-c", command], cwd=root, capture_output=True, check=False)
            point()
        return
    path = Path(root, name)
    for folder in (Path(root, parent) for parent in reversed(Path(name).parents)):
        if folder.is_symlink() or not folder.is_dir():
            remove(folder)
            folder.mkdir()
    if how not in {"append", "flip"} or path.is_symlink() or not path.is_file():
        remove(path)
    if how == "link":
        path.symlink_to(text)
    elif how == "folder":
        path.mkdir()
    elif how != "remove":
        with path.open("ab") as file:
            file.write(text.encode() * (100_000 if how == "large" else 1))
        path.chmod(path.stat().st_mode ^ (0o111 if how == "flip" else 0))
    point()


class Task(msgspec.Struct):
    changes: list[tuple[bool, str, str, str]]
    """Whether a step makes it or the handler itself, and the arguments of `change`."""
    fails: bool = False


class Commands(msgspec.Struct):
    """A read-only tool, and then these commands as steps that are not repeatable."""

    lines: list[str]


class Delegate(msgspec.Struct):
    to: str


class Coder(Agent, kind="coder", undo=50):
    files = workspace("./projects/{name}", shared=bool(os.environ.get("CODER_SHARES_FOLDER")))
    helper = value(str, default="")

    @handler
    async def on_delegate(self, ctx: Context, order: Delegate) -> None:
        self.helper = order.to
        ctx.after(3600, Task([]), key="reminder")
        await ctx.call(order.to, Task([(True, "write", "help", "")]))

    @handler
    async def on_task(self, ctx: Context, task: Task) -> None:
        for in_step, *what in task.changes:
            if in_step:
                await ctx.step(change, self.files.path, *what, repeatable=True)
                point()
            else:
                change(self.files.path, *what)
        if task.fails:
            raise Rejected("as told")

    @handler
    async def on_commands(self, ctx: Context, commands: Commands) -> list[str]:
        rules = ToolRules()
        await tool_step(
            "search", "id", {}, search, cut_off=rules.of("search", hints={"readOnlyHint": True}), rules=rules
        )
        return [await ctx.step(run_command, line, self.files.path) for line in commands.lines]


async def serve(durability):
    async with Participant(hosts=[Coder], folder="data", durability=durability) as team:
        while line := await asyncio.to_thread(sys.stdin.readline):
            points, order, *given = json.loads(line)
            fuse[0], answer = points or fuse[0], "done"
            try:
                if order == "task":
                    await team.call("coder/ann", msgspec.convert(given[1], Task), token=given[0])
                elif order == "commands":
                    answer = json.dumps(await team.call("coder/ann", Commands(given[1]), token=given[0]))
                elif order != "rest":
                    await getattr(team, order)("coder/ann", *given[1:], token=given[0], when_busy="wait")
            except Rejected:
                answer = "rejected"
            await team.wait_idle()
            fuse[0] = 0
            print(answer, flush=True)


class Program:
    def __init__(self, root, durability="turn"):
        self.root, self.durability, self.work = root, durability, root / "projects/ann"
        self.child, self.deaths = None, 0

    def order(self, *order, fuses=()):
        """Give an order until it is answered.

        The process dies after each of these numbers of points, if it gets so far.
        """
        for points in (*fuses, 0):
            starts = self.child is None
            if starts:
                command = [sys.executable, "-P", __file__, self.durability, str(points)]
                self.child = subprocess.Popen(
                    command, cwd=self.root, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
                )
            print(json.dumps([0 if starts else points, *order]), file=self.child.stdin, flush=True)
            if answer := self.child.stdout.readline().strip():
                break
            assert self.child.wait() == -signal.SIGKILL
            self.kill()
            self.deaths += 1
        return answer

    def kill(self):
        if self.child is not None:
            with self.child:
                self.child.kill()
            self.child = None


if __name__ == "__main__":
    fuse[0] = int(sys.argv[2])
    sys.addaudithook(watch)
    asyncio.run(serve(sys.argv[1]))

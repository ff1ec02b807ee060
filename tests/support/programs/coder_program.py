"""A real single-folder program whose agent edits its workspace on command, for crash tests of workspaces.

A test creates a `Program`, sends commands with `Program.order`, and inspects the files in `Program.work`. The child
process reads one JSON command per line and prints one reply. It passes a crash point after each of the agent's file
changes and before each of Cleancut's own. The test chooses the point at which it kills itself.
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

points_until_crash = [0]
"""A countdown of crash points. Setting it to 0 disables the crash."""


def crash_point():
    points_until_crash[0] -= 1
    if points_until_crash[0] == 0:
        os.kill(os.getpid(), signal.SIGKILL)


def run_manual_edit(moment):
    """Simulate a person's edit: if the test has written the shell script ``during MOMENT``, run it once."""
    script = Path(f"during {moment}")
    if script.exists():
        command = script.read_text()
        script.unlink()
        run_command(command, Path("projects/ann"))


def run_command(command: str, folder: Path) -> str:
    return subprocess.run(["sh", "-c", command], cwd=folder, capture_output=True, text=True, check=False).stdout


async def search() -> None:
    run_manual_edit("search")


def audit_hook(event, arguments):
    """Make Cleancut's own writes to a workspace crash points. Only they pass a directory descriptor."""
    if event == "os.setxattr" and b"begun_from" in arguments[2]:  # a checkout is planned, and about to begin
        run_manual_edit("checkout")
    if event == "os.setxattr" or (event in {"os.rename", "os.remove", "os.mkdir", "os.rmdir"} and arguments[-1] >= 0):
        crash_point()


def remove(path):
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def change(root, how, name, text):
    """Apply the file operation `how`. ``append`` and ``flip`` are not idempotent, so they reveal a repeated change."""
    if how == "shell":
        for command in text.split(";"):
            subprocess.run(["sh", "-c", command], cwd=root, capture_output=True, check=False)
            crash_point()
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
    crash_point()


class Task(msgspec.Struct):
    changes: list[tuple[bool, str, str, str]]
    """Each is (whether it runs in a step, how, name, text). See `change` for the last three."""
    fails: bool = False


class Commands(msgspec.Struct):
    """A read-only tool, and then these commands as steps, which run again after an undo if their files differ."""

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
        for in_step, *arguments in task.changes:
            if in_step:
                await ctx.step(change, self.files.path, *arguments, repeatable=True)
                crash_point()
            else:
                change(self.files.path, *arguments)
        if task.fails:
            raise Rejected("as told")

    @handler
    async def on_commands(self, ctx: Context, commands: Commands) -> list[str]:
        rules = ToolRules()
        await tool_step(
            "search", "id", {}, search, cut_off=rules.of("search", hints={"readOnlyHint": True}), rules=rules
        )
        return [await ctx.step(run_command, line, self.files.path, repeatable=True) for line in commands.lines]


async def serve(durability):
    async with Participant(hosts=[Coder], folder="data", durability=durability) as team:
        while line := await asyncio.to_thread(sys.stdin.readline):
            points, command, *arguments = json.loads(line)
            if points:
                points_until_crash[0] = points
            answer = "done"
            try:
                if command == "task":
                    await team.call("coder/ann", msgspec.convert(arguments[1], Task), token=arguments[0])
                elif command == "commands":
                    answer = json.dumps(await team.call("coder/ann", Commands(arguments[1]), token=arguments[0]))
                elif command != "rest":
                    await getattr(team, command)("coder/ann", *arguments[1:], token=arguments[0], when_busy="wait")
            except Rejected:
                answer = "rejected"
            await team.wait_idle()
            points_until_crash[0] = 0
            print(answer, flush=True)


class Program:
    """Controls the child process, which starts on demand. `deaths` counts its injected crashes."""

    def __init__(self, root, durability="turn"):
        self.root = root
        self.durability = durability
        self.work = root / "projects/ann"
        self.child = None
        self.deaths = 0

    def order(self, *order, fuses=()):
        """Send a command, given as name, idempotency key and arguments, and return the reply.

        Each number in `fuses` is one attempt, in which the process kills itself at that crash point if it gets that
        far. It is then restarted and gets the command again. The final attempt has no crash.
        """
        for points in (*fuses, 0):
            needs_start = self.child is None
            if needs_start:
                command = [sys.executable, "-P", __file__, self.durability, str(points)]
                self.child = subprocess.Popen(
                    command, cwd=self.root, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
                )
            # A new process gets its countdown as an argument, so that it can also crash during recovery.
            print(json.dumps([0 if needs_start else points, *order]), file=self.child.stdin, flush=True)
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
    points_until_crash[0] = int(sys.argv[2])
    sys.addaudithook(audit_hook)
    asyncio.run(serve(sys.argv[1]))

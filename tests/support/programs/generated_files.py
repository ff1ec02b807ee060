"""Tests a workspace with random tasks that change files, mixed with crashes, failures, rollbacks and manual edits.

A test calls `run` with a seed. The agent runs in a `testing.Cluster` and writes real files. After each task, the folder
must equal the dict that the oracle `expected` computes. Each write appends a word, so a lost or repeated write is
visible. ``python -m tests.support.programs.generated_files FIRST LAST`` runs a range of seeds.
"""

# ruff: noqa: ASYNC110, ASYNC240 - small files, and conditions that outlast crashes

import asyncio
import logging
import random
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from cleancut import Agent, Backoff, Context, Happened, Rejected, Retry, current, handler, value, workspace
from cleancut.testing import Cluster
from tests.support.folders import read

ACTS = ("step", "step", "once", "direct", "inner", "both", "raises", "retried", "commit", "ask", "remove")


@dataclass
class Task:
    word: str
    """The task's name, and the prefix of the words that it writes."""
    acts: list[tuple[str, str]]
    """Each is (one of `ACTS`, file name)."""
    end: str
    """``fails``: the first attempt raises at its end. ``rejects``: the task is rejected. Empty: it succeeds."""


def append(path: Path, word: str) -> None:
    path.parent.mkdir(exist_ok=True)
    with path.open("a") as file:
        file.write(f"{word} ")


class World:
    """Test state outside the cluster, which survives crashes and rollbacks."""

    def __init__(self) -> None:
        self.calls = Counter()
        self.pause_points = set()
        self.paused_at = ""

    async def pause_if_selected(self, word):
        """Block forever on the first visit to one of `pause_points`, so that `run` can crash the participant there."""
        if word in self.pause_points:
            self.pause_points.remove(word)
            self.paused_at = word
            await asyncio.Event().wait()


world = World()


async def write(path: Path, word: str) -> None:
    world.calls[word] += 1
    append(path, word)
    await world.pause_if_selected(word)


async def remove(path: Path) -> None:
    path.unlink(missing_ok=True)


async def fail(path: Path, word: str, times: int) -> None:
    await write(path, word)
    if world.calls[word] <= times:
        raise OSError(word)


async def outer(path: Path, word: str) -> None:
    append(path, "(")
    await current().step(write, path, f"{word}i", repeatable=True)
    append(path, ")")
    await world.pause_if_selected(word)


async def second(path: Path, word: str) -> None:
    """Runs beside another step, and writes both before and after that has ended."""
    append(path.with_name("early"), word)
    while not world.calls[f"{word}a has ended"]:
        await asyncio.sleep(0.001)
    await write(path, word)


def coder(pattern: str):
    class Coder(Agent, kind="coder", sleeps_while_waiting=True):
        files = workspace(pattern, shared=False)
        done = value(dict[str, int], default={})
        failure = Retry(attempts=3, backoff=Backoff(first=1))

        @handler
        async def on_task(self, ctx: Context, task: Task) -> None:
            start = self.done[task.word] if ctx.committed else 0
            for at, (act, name) in list(enumerate(task.acts))[start:]:
                await self.act(ctx, act, self.files / name, f"{task.word}.{at}")
                if act == "commit":
                    self.done[task.word] = at + 1
                    await ctx.commit()
            await world.pause_if_selected(task.word)
            world.calls[task.word] += 1
            if task.end == "fails" and world.calls[task.word] == 1:
                raise OSError(task.word)
            if task.end == "rejects":
                ctx.write_off()  # its steps have only changed files, which the rejection reverts
                raise Rejected(task.word)

        async def act(self, ctx, act, path, word):
            async def first():
                await asyncio.to_thread(time.sleep, 0.05)  # let the other step start first, in a replay too
                await ctx.step(write, path, f"{word}a", repeatable=True)
                world.calls[f"{word}a has ended"] = 1

            match act:
                case "step" | "once":
                    await ctx.step(write, path, word, repeatable=act == "step")
                case "direct":
                    append(path, word)
                case "inner":
                    await ctx.step(outer, path, word, repeatable=True)
                case "both":
                    world.calls[f"{word}a has ended"] = 0
                    await asyncio.gather(ctx.step(second, path, word, repeatable=True), first())
                case "raises":
                    await asyncio.gather(ctx.step(fail, path, word, 99, repeatable=True), return_exceptions=True)
                case "retried":
                    await ctx.step(
                        fail, path, word, 1, repeatable=True, retry=Retry(attempts=2, backoff=Backoff(first=0))
                    )
                case "remove":
                    await ctx.step(remove, path, repeatable=True)
                case "ask":
                    await ctx.ask([path.name, word], answer=bool)

    return Coder


def expected(files: dict, task: Task) -> dict:
    """The files after a task. A person writes to the file of each question, unless the task is rejected."""
    files, committed = dict(files), dict(files)
    for at, (act, name) in enumerate(task.acts):
        word = f"{task.word}.{at}"
        if act == "both":
            files["early"] = files.get("early", b"") + f"{word} ".encode()
        if act == "commit":
            committed = dict(files)
        elif act == "remove":
            files.pop(name, None)
        elif act != "ask" or not task.end:
            words = {"inner": f"( {word}i ) ", "both": f"{word}a {word} "}.get(act, f"{word} ")
            files[name] = files.get(name, b"") + words.encode()
    return committed if task.end == "rejects" else files


async def run(seed: int, root: Path) -> Counter:
    """Run four random tasks and check the folder after each. Return how often each kind of event was injected."""
    world.__init__()
    rng = random.Random(seed)
    files = {}
    event_counts = Counter()
    folder = root / "projects" / "ann"
    durability = rng.choice(("turn", "epoch"))
    kind = coder(f"{root}/projects/{{name}}")
    async with Cluster(hosts=[kind], local=str(root / "local"), durability=durability, idle_after=100) as cluster:

        async def crash():
            await cluster.crash("p1")
            if durability == "turn":
                await cluster.resume()
            else:
                await cluster.restore(epochs[-1])

        async def inject_fault(*choices):
            """Inject one of these faults at random. The words in its name select the actions."""
            fault = rng.choice(choices)
            event_counts[fault] += 1
            if "sleep" in fault:
                await cluster.advance(300)
            if "epoch" in fault:
                epochs.append(await cluster.epoch())
            if "crash" in fault:
                await crash()
            if "restore" in fault:
                await cluster.restore(rng.choice(epochs))

        async def finish(task):
            """Drive a task to its end: crash at pause points, settle steps in doubt, answer, and wait for retries."""
            attempts_needed = 2 if task.end == "fails" else 1
            while True:
                idle = asyncio.create_task(cluster.idle())
                while not (idle.done() or world.paused_at):
                    await asyncio.sleep(0.001)
                idle.cancel()
                if world.paused_at:
                    world.paused_at = ""
                    await inject_fault("crash in a turn", "epoch and crash in a turn")
                elif doubts := [host.parked for host in cluster.participants["p1"]._driver.roster.hosts if host.parked]:
                    event_counts["settled"] += 1
                    await cluster.settle(doubts[0].token, Happened(None))
                elif questions := cluster.questions():
                    if not task.end:
                        append(folder / questions[0].question[0], questions[0].question[1])
                    await inject_fault("nothing", "crash in a wait", "sleep and epoch in a wait", "restore in a wait")
                    await cluster.idle()
                    await cluster.answer(questions[0].token, True)
                elif world.calls[task.word] < attempts_needed:
                    await cluster.advance(5)
                    assert not cluster.dead_letters, cluster.dead_letters
                else:
                    return

        epochs = [await cluster.epoch()]
        for number in range(4):
            acts = [(rng.choice(ACTS), rng.choice("ab")) for _ in range(rng.randint(1, 5))]
            task = Task(f"t{number}", acts, rng.choice(("", "", "", "fails", "rejects")))
            world.pause_points = {
                word for word in (task.word, *(f"t{number}.{at}" for at in range(5))) if rng.random() < 0.3
            }
            await cluster.send("coder/ann", task)
            await asyncio.wait_for(finish(task), 10)
            files = expected(files, task)
            world.pause_points = set()
            assert read(folder) == files, (task, durability, event_counts, read(folder), files)
            if rng.random() < 0.4:
                event_counts["edit"] += 1
                name = rng.choice("abc")
                append(folder / name, f"p{number}")
                files[name] = files.get(name, b"") + f"p{number} ".encode()
            await inject_fault("nothing", "epoch", "crash", "restore", "sleep and epoch")
            await asyncio.wait_for(finish(task), 10)
            assert read(folder) == files, ("afterwards", task, durability, event_counts, read(folder), files)
    return event_counts


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    total = Counter()
    for index in range(int(sys.argv[1]), int(sys.argv[2]) + 1):
        with tempfile.TemporaryDirectory() as temporary:
            try:
                total += asyncio.run(run(index, Path(temporary)))
            except (AssertionError, TimeoutError) as error:
                total["FAILED"] += 1
                print(index, repr(error), flush=True)
    print(dict(total))
    sys.exit("FAILED" in total)

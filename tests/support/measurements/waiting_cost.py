"""Measures a restart with many turns that wait for a person, against one with as many agents that only sleep.

``python -m tests.support.measurements.waiting_cost FOLDER COUNT [langgraph]`` creates both data sets in FOLDER, unless
they exist. Each measurement covers a whole child process: it starts, calls a new agent, and shuts down gracefully.
"""

import asyncio
import gc
import json
import statistics
import subprocess
import sys
import time
from pathlib import Path

from cleancut import Agent, Context, Participant, Say, handler, value
from protocol.control.messages import Consult
from protocol.control.operator_requests import ListQuestions
from simulations.processes.bench.supervisor import supervised

BATCH = 500
AWAKE_MAX = 4000
CYCLES = 5


async def draft(name: str) -> str:
    return name * 20


class Desk(Agent, kind="desk", sleeps_while_waiting=True):
    done = value(int, default=0)

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ctx.step(draft, self.id, repeatable=True)
        if say.text != "waiting" or await ctx.ask(f"Pay for {self.id}?", answer=bool):
            self.done += 1


def graph_kind():
    from langgraph.graph import START, MessagesState, StateGraph
    from langgraph.types import interrupt

    from cleancut.langgraph import kind

    async def approve(state):
        return {"messages": [("assistant", str(state["messages"][-1].content != "waiting" or interrupt("Pay?")))]}

    return kind("desk", StateGraph(MessagesState).add_node(approve).add_edge(START, "approve").compile())


async def fill(team, text, count):
    gc.set_threshold(500_000)  # filling is not measured, and the collector would take a third of its time
    for first in range(0, count, BATCH):
        await asyncio.gather(*(team.ingest(f"desk/{n}", Say(text)) for n in range(first, min(count, first + BATCH))))
        while len(team.agents) > (AWAKE_MAX if first + BATCH < count else 0):  # noqa: ASYNC110 - no event tells it
            await asyncio.sleep(0.2)


async def measure_questions(team, count):
    async def timed(name, work):
        began = time.process_time()
        result = await work
        print(f"{name}: {1000 * (time.process_time() - began):.0f} ms of CPU")
        return result

    async def page(**filters):
        response = await team._driver.operator_answers.answer(
            Consult(session=1, request=1, what=ListQuestions(**filters))
        )
        return json.loads(response.body)["questions"]

    await team.call("desk/new", Say("asleep"), timeout=None)
    await timed("the newest 100 questions", page())
    (middle,) = await page(agent=f"desk/{count // 2}")
    rows = await timed("100 from the middle", page(before=middle["cursor"]))
    await timed("an answer", team.answer(rows[0]["token"], True))
    await team.call(rows[0]["agent"], Say("asleep"), timeout=None)
    await timed("Participant.questions()", asyncio.to_thread(team.questions))


async def run_phase(phase, folder, count, framework=""):
    async with Participant(hosts=[graph_kind() if framework else Desk], folder=folder, idle_after=1) as team:
        if phase == "fill":
            await fill(team, Path(folder).name, int(count))
        elif phase == "use":
            await measure_questions(team, int(count))
        else:
            await team.call("desk/new", Say("asleep"), timeout=None)


def main(folder, *more):
    def run(phase, side):
        return subprocess.check_output(
            [sys.executable, "-m", __spec__.name, "--", phase, f"{folder}/{side}", *more], text=True
        )

    sides = ("waiting", "asleep")
    for side in sides:
        if not Path(folder, side).exists():
            run("fill", side)
    # cycles[cycle][side] is [CPU seconds, peak MB], as the child process prints them.
    cycles = [[[*map(float, run("restart", side).split())] for side in sides] for _ in range(CYCLES)]
    for column, unit in enumerate(("s of CPU", "MB")):
        waiting_median, asleep_median = (
            statistics.median(cycle[side][column] for cycle in cycles) for side in range(2)
        )
        ratios = sorted(waiting[column] / asleep[column] for waiting, asleep in cycles)
        print(
            f"{waiting_median:.2f} against {asleep_median:.2f} {unit}: "
            f"{ratios[CYCLES // 2]:.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})"
        )
    print(run("use", "waiting"), end="")


if __name__ == "__main__":
    if sys.argv[1] == "--":
        asyncio.run(run_phase(*sys.argv[2:]))
        if sys.argv[2] == "restart":
            print(
                time.process_time(), int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) / 1000
            )
    else:
        with supervised():
            main(*sys.argv[1:])

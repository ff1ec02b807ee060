"""``python -m tests.frameworks.langgraph_cost [TURNS]``: the cost of a long conversation, compared with `SqliteSaver`.

A turn has three supersteps and four messages of 500 random characters. No model is called. Each way has a process.
Bytes are all that it gives to write calls, with logs and epochs. Each way waits for the disk after each superstep. It
needs Linux.
"""

import asyncio
import gc
import multiprocessing
import random
import sys
import tempfile
import time
from contextlib import asynccontextmanager
from pathlib import Path

from langchain_core.messages import AIMessage
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.graph import START, MessagesState, StateGraph

from cleancut import Participant
from cleancut.langgraph import Saver, Threads, kind
from simulations.processes.bench.supervisor import supervised


def text():
    return random.randbytes(250).hex()


def graph(saver=None):
    async def node(state):
        return {"messages": [AIMessage(text())]}

    builder = StateGraph(MessagesState).add_sequence([(name, node) for name in ("model", "tool", "answer")])
    return builder.add_edge(START, "model").compile(saver)


def invoking(app):
    async def turn():
        output = await app.ainvoke({"messages": [text()]}, {"configurable": {"thread_id": "t"}}, durability="sync")
        return len(output["messages"])

    return turn


@asynccontextmanager
async def sqlite(folder):
    async with AsyncSqliteSaver.from_conn_string(f"{folder}/db") as saver:
        yield invoking(graph(saver))


@asynccontextmanager
async def as_kind(folder):
    hosts = [kind("t", graph(), reply=lambda output: len(output["messages"]))]
    async with Participant(hosts=hosts, folder=f"{folder}/data") as host:
        yield lambda: host.call("t/t", text())


@asynccontextmanager
async def as_saver(folder):
    async with Participant(hosts=[Threads], folder=f"{folder}/data") as host:
        yield invoking(graph(Saver(host)))


def written():
    return int(Path("/proc/self/io").read_text().split("wchar:")[1].split()[0])


async def converse(way, folder, turns, together):
    before = written()
    cpu = []
    tenth = turns // 10
    async with way(folder) as turn:
        for number in range(turns):
            if number >= turns - tenth:  # so that whatever else the machine does slows all ways alike
                await asyncio.to_thread(together.wait, 500)
            cpu.append(time.process_time())
            assert await turn() == 4 * (number + 1)
        cpu.append(time.process_time())
    return written() - before, (cpu[tenth + 1] - cpu[1]) / tenth / 3, (cpu[-1] - cpu[-1 - tenth]) / tenth / 3


def measure(parent=None, turns=200):
    """For each way: the bytes written, and the seconds of CPU for a superstep of the first and of the last tenth."""
    ways = {"SqliteSaver": sqlite, "kind": as_kind, "Saver": as_saver}
    forking = multiprocessing.get_context("fork")
    together = forking.Barrier(len(ways))
    results = forking.SimpleQueue()
    gc.freeze()  # one collection of all that is imported would outweigh many supersteps, of whichever way it hits

    def run(name):
        try:
            with tempfile.TemporaryDirectory(dir=parent) as folder:
                results.put((name, asyncio.run(converse(ways[name], folder, turns, together))))
        except BaseException:
            together.abort()
            raise

    processes = [forking.Process(target=run, args=(name,)) for name in ways]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    assert not any(process.exitcode for process in processes), "a way has failed"
    return dict(sorted(results.get() for _ in ways))


if __name__ == "__main__":
    with supervised():
        for name, (size, early, late) in measure(None, *map(int, sys.argv[1:])).items():
            print(
                f"{name:12} {size / 1e6:6.1f} MB written; CPU of a superstep: {early * 1e3:.1f} ms early, "
                f"{late * 1e3:.1f} ms late"
            )

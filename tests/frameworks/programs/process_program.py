"""Runs a participant, a test cluster and a simulation with all adapters. Prints what Cleancut has changed meanwhile."""

import asyncio
import gc
import json
import logging
import os
import resource
import signal
import sys
import threading
from functools import partial
from importlib import import_module
from pathlib import Path
from types import FunctionType, ModuleType
from urllib.parse import urlsplit

ROOT = Path(__file__).resolve().parents[3]
PACKAGES = ("cleancut", "participant", "protocol", "coordinator", "simulations")
FOLDERS = tuple(f"{ROOT / package}/" for package in PACKAGES)
ADDED_HOOKS = set()


def is_ours(value):
    kind = type(value)
    if kind in (staticmethod, classmethod, property):
        return is_ours(value.fget if kind is property else value.__func__)
    if kind is FunctionType:
        return value.__code__.co_filename.startswith(FOLDERS)
    return str(kind.__module__).partition(".")[0] in PACKAGES


def replaced_functions():
    found = set()
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] in (*PACKAGES, "tests", "__main__") or not isinstance(module, ModuleType):
            continue
        for attribute, value in list(vars(module).items()):
            if is_ours(value):
                found.add(f"{name}.{attribute}")
            elif issubclass(type(value), type) and vars(value).get("__module__") == name:
                found.update(f"{name}.{value.__name__}.{key}" for key, each in vars(value).items() if is_ours(each))
    return found


def settings():
    """Everything else that a library can change, by the names that the page uses."""
    loop = asyncio.get_running_loop()
    names = [name for name in logging.root.manager.loggerDict if not name.startswith("cleancut")]
    other_loggers = [logging.root, *map(logging.getLogger, names)]
    return {
        "gc.callbacks": list(gc.callbacks),
        "gc.threshold": gc.get_threshold(),
        "gc.enabled": (gc.isenabled(), gc.get_freeze_count()),
        "resource.RLIMIT_NOFILE": resource.getrlimit(resource.RLIMIT_NOFILE),
        "sys.meta_path": list(filter(is_ours, sys.meta_path + sys.path_hooks)),
        "sys.hooks": (sys.gettrace(), sys.getprofile(), sys.excepthook, sys.unraisablehook, threading.excepthook),
        "sys.limits": (sys.getswitchinterval(), sys.getrecursionlimit()),
        **dict.fromkeys(ADDED_HOOKS, True),
        **{f'os.environ["{name}"]': value for name, value in os.environ.items()},
        **{f"signal.{number.name}": signal.getsignal(number) for number in signal.Signals},
        **{f"loop.{name.lstrip('_')}": value for name, value in vars(loop).items() if callable(value)},
        "loop.default_executor": loop._default_executor,
        "logging": [part for logger in other_loggers for part in logger.filters + logger.handlers if is_ours(part)],
    }


def note_fork_hook(register, **hooks):
    if sys._getframe(1).f_code.co_filename.startswith(FOLDERS):
        ADDED_HOOKS.add("os.register_at_fork")
    register(**hooks)


def changes(before):
    now = settings()
    return sorted(replaced_functions() | {name for name in now | before if now.get(name) != before.get(name)})


async def connect_many_clients(url, token):
    connections = []
    for _ in range(17):
        reader, writer = await asyncio.open_connection("127.0.0.1", urlsplit(url).port)
        writer.write(f"GET /metrics HTTP/1.1\r\nHost: 127.0.0.1\r\nAuthorization: Bearer {token}\r\n\r\n".encode())
        await reader.readline()
        connections.append(writer)
    for writer in connections:
        writer.close()


def framework_kinds():
    """A kind of each adapter. Some functions are replaced only at the first model request."""
    import agents
    import pydantic_ai
    from langchain.agents import create_agent

    import cleancut.langgraph
    import cleancut.openai_agents
    import cleancut.pydantic_ai

    agents.set_tracing_disabled(True)
    return {
        "graph": cleancut.langgraph.kind("graph", create_agent("openai:any")),
        "typed": cleancut.pydantic_ai.kind("typed", pydantic_ai.Agent("openai-chat:any")),
        "runner": cleancut.openai_agents.kind("runner", agents.Agent("Runner")),
    }


async def main(folder):
    for library in ("agents", "pydantic_ai", "langgraph.graph", "deepagents.backends"):
        import_module(library)
    await asyncio.to_thread(int)  # asyncio creates its pool on first use
    resource.setrlimit(resource.RLIMIT_NOFILE, (512, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    sys.addaudithook(lambda event, _: event == "sys.addaudithook" and ADDED_HOOKS.add(event))
    os.register_at_fork = partial(note_fork_hook, os.register_at_fork)
    before = settings()

    from cleancut import Agent, Say, handler, record_model_calls, simulate, workspace
    from cleancut.langgraph.folders import redirect_backends
    from cleancut.testing import Cluster
    from tests.integration.with_servers.api.routing_rig import url_of
    from tests.support.clusters.operator_world import shop

    record_model_calls()
    redirect_backends()

    class Desk(Agent, kind="desk"):
        @handler
        async def on_say(self, ctx, say: Say) -> str:
            return await ctx.step(say.text.upper, name="shout", repeatable=True)

    class Coder(Desk, kind="coder", undo=1):
        files = workspace(f"{folder}/files/{{name}}")

    kinds = framework_kinds()
    seen = {}
    async with shop(Path(folder)) as world:
        participant = await world.join("p1", hosts=[Coder, *kinds.values()])
        await participant.call("coder/ann", Say("go"))
        for name in kinds:
            assert await participant.call(f"{name}/ann", Say("Hi"), timeout=120) == "Hello."
        await connect_many_clients(await url_of(world.made, "coder/ann"), world.made.keys.token("operator"))
        seen["participant"] = changes(before)
    seen["after participant"] = changes(before)
    async with Cluster(Desk("ann")) as cluster:
        await cluster.call("desk/ann", Say("go"))
        seen["cluster"] = changes(before)
    seen["after cluster"] = changes(before)
    start = [("desk/ann", Say("go"))] * 5
    await asyncio.to_thread(simulate, lambda: [Desk("ann")], start=start, faults=["crash"], seeds=range(1))
    seen["after simulation"] = changes(before)
    print(json.dumps(seen))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))

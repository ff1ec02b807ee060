"""Starts and kills the agents' processes. A framework takes seconds to import, so one process imports it and forks.

That process is ``python -m cleancut.quickstart.starter FRAMEWORK...``, and reads one JSON command per input line.
Unlike its parent it has no threads, so it can fork safely. It kills the agents on SIGTERM, or when its parent exits.
"""

from __future__ import annotations

import asyncio
import gc
import json
import multiprocessing
import os
import signal
import sys
from multiprocessing.process import BaseProcess
from typing import Any

from cleancut.quickstart import member
from cleancut.quickstart.frameworks import BUILDERS


def _member(log: str, variables: dict[str, str], *arguments: str) -> None:
    output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    os.dup2(output, 1)
    os.dup2(output, 2)
    os.environ.update(variables)
    asyncio.run(member.main(*arguments))


def _kill(process: BaseProcess) -> None:
    process.kill()
    process.join()


def _serve(frameworks: list[str]) -> None:
    # `cleancut new` writes an agents.py. On the PYTHONPATH it would hide the package of the OpenAI Agents SDK.
    sys.path.sort(key=lambda folder: os.path.isfile(os.path.join(folder, "agents.py")))
    gc.disable()
    for framework in frameworks:
        BUILDERS[framework]("first", [member.buy])
    gc.freeze()
    gc.enable()
    running: dict[str, BaseProcess] = {}
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    try:
        for line in sys.stdin:
            command: list[Any] = json.loads(line)
            match command:
                case ["start", name, *arguments]:
                    running[name] = multiprocessing.get_context("fork").Process(target=_member, args=arguments)
                    running[name].start()
                case ["kill", name]:
                    _kill(running.pop(name))
                case _:
                    assert command == ["look"]
            os.write(
                1, json.dumps({name: [child.pid, child.exitcode] for name, child in running.items()}).encode() + b"\n"
            )
    finally:
        for process in multiprocessing.active_children():
            _kill(process)


if __name__ == "__main__":
    _serve(sys.argv[1:])

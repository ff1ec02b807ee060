"""Starts and stops the worker processes as Kubernetes would. Whatever would need a person raises `ClusterFailed`."""

from __future__ import annotations

import asyncio
import json
import signal
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from simulations.processes.chaos.fleet import kill
from simulations.processes.demo import children
from simulations.processes.demo.cluster import ClusterFailed

if TYPE_CHECKING:
    from pathlib import Path

_TIMEOUT_SECONDS: Final = 90.0


@dataclass(frozen=True)
class Worker:
    """A worker that has joined."""

    process: children.Child
    participant: str
    release: str


class Workers:
    """The workers of one run."""

    def __init__(self, settings: dict[str, Any], bank: Path, logs: Path) -> None:
        self._command = [sys.executable, "-m", "simulations.processes.chaos.routine.worker", str(bank)]
        self._settings = settings
        self._logs = logs
        self._processes: list[children.Child] = []
        self.running: list[Worker] = []
        """Oldest first."""

    async def spawn(self, release: str, *, advertise: str = "") -> children.Child:
        """Start a process without waiting for it. The two styles of shutting down alternate."""
        number = len(self._processes) + 1
        name = f"worker-{number}"
        style = "run" if number % 2 else "block"
        command = [*self._command, release, style]
        settings = {**self._settings, "advertise": advertise}
        if "coordinators" in settings:
            settings |= {"id": name, "local": str(self._logs.parent / name)}
        process = await children.start(name, command, log=self._logs / f"{name}.log")
        self._processes.append(process)
        await process.write_line(json.dumps(settings))
        return process

    async def start(self, release: str) -> Worker:
        """Start a worker, and wait until it has joined."""
        process = await self.spawn(release)
        try:
            participant = await asyncio.wait_for(process.read_line(), _TIMEOUT_SECONDS)
        except TimeoutError:
            participant = ""
        if not participant:
            raise ClusterFailed(f"{process.name} did not join: {process.last_lines(3)}")
        worker = Worker(process, participant, release)
        self.running.append(worker)
        return worker

    async def stop(self, worker: Worker) -> None:
        """Send SIGTERM, and wait for a graceful exit."""
        self.check_running()
        self.running.remove(worker)
        process = worker.process
        process.signal(signal.SIGTERM)
        try:
            code = await asyncio.wait_for(process.wait(), _TIMEOUT_SECONDS)
        except TimeoutError:
            raise ClusterFailed(f"{process.name} did not shut down: {process.last_lines(3)}") from None
        if code:
            raise ClusterFailed(f"{process.name} exited with {code} after SIGTERM: {process.last_lines(3)}")

    async def crash(self, worker: Worker) -> None:
        """Send SIGKILL."""
        self.running.remove(worker)
        await kill(worker.process)

    def check_running(self) -> None:
        """No worker may exit by itself."""
        for worker in self.running:
            process = worker.process
            if not process.running:
                raise ClusterFailed(f"{process.name} exited with {process.returncode}: {process.last_lines(3)}")

    async def kill_all(self) -> None:
        """End every process that is left."""
        for process in self._processes:
            await kill(process)

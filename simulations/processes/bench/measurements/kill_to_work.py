"""SIGKILL to one of 8 processes with 1000 agents of 5 KB in all: time until new turns run, with either durability.

Measured: real processes over WebSocket, one coordinator, an epoch every second. The killed process is restarted
immediately, as by an init system. The notes break the time down into phases.

With ``epoch``, the time runs until every participant has finished a new turn. The phases end when the leader knows of
the kill (detect), the new process has registered (restart), every participant has loaded its part of the epoch (load),
and every participant has finished a turn (replay).

With ``turn``, it runs until the killed participant has finished a new turn; the others keep working. Detection overlaps
the other phases. These end when the new process has imported its modules (restart), has recovered its state from the
snapshot and log (load), and has rejoined and finished a turn (replay).

Reference: a bare start, the time that a new process needs to import a participant's modules, measured between kills.
No restart on this machine can be faster. The 1 s target applies to the total.

Bound: a bare start plus about 50 ms. That covers a disk sync for each of about six ledger entries and commands
(session, empty adoption, rollback, fence, incarnation on each disk, acknowledgements), and reading and decoding the
manifest and one eighth of the state.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import sys
import time
from typing import TYPE_CHECKING

from simulations.processes.bench.cells import Spec
from simulations.processes.bench.measure import Row, Settings, median, row_of, scratch_folder
from simulations.processes.demo.cluster import LocalCluster
from simulations.processes.demo.recovery import epoch_open, incarnation_of, kill_participant

if TYPE_CHECKING:
    from pathlib import Path

    from simulations.processes.demo.recovery import RecoverySeconds

NAME = "kill-to-work"
BAR_SECONDS = 1.0
MODULE = "simulations.processes.bench.cells"
EPOCH_WAIT_SECONDS = 30.0
POLL_SECONDS = 0.02
POLICY = {
    "kind": "periodic",
    "interval_ms": 1000,
    "pause_ms": 100,
    "recovery": "auto",
    "takeover_after_ms": 0,
    "max_rollbacks": 0,
    "rollback_window_ms": 1000,
}


async def run(settings: Settings) -> list[Row]:
    """Measure some kills in one cluster."""
    participants, agents = settings.pick((2, 20), (8, 1000), (8, 1000))
    rows: list[Row] = []
    with scratch_folder() as folder:
        for durability in ("epoch", "turn"):
            (folder / durability).mkdir()
            rows += await _case(folder / durability, durability, participants, agents, settings.pick(1, 3, 9))
    return rows


async def _case(folder: Path, durability: str, participants: int, agents: int, cycles: int) -> list[Row]:
    cluster = LocalCluster(folder, name="bench", coordinator_count=1)
    await asyncio.to_thread(cluster.prepare, {"kind": "manual", "pause_ms": 0, "durability": durability})
    recoveries: list[RecoverySeconds] = []
    detections: list[float] = []
    work: list[dict[str, float]] = []
    starts: list[float] = []
    try:
        await cluster.start_coordinators()
        specs = [
            Spec(
                id=f"host-{index + 1}",
                cluster=cluster.name,
                coordinators=tuple(coordinator.http for coordinator in cluster.coordinators),
                transport="websocket",
                store=cluster.store,
                secret_file=cluster.secret_file,
                local=str(folder / "local"),
                durability=durability,
                cells=agents // participants,
            )
            for index in range(participants)
        ]
        await asyncio.gather(*(cluster.start_participant(spec, module=MODULE) for spec in specs))
        await cluster.call("PUT", "/v1/policy", POLICY)
        for cycle in range(cycles):
            starts.append(await _bare_start())
            victim = specs[1 + cycle % (participants - 1)]
            for _ in range(2):  # The second epoch holds work that participants did after the first one.
                await _epoch_over(cluster)
            before = await incarnation_of(cluster)
            watching = asyncio.create_task(_known_after(cluster, victim.id)) if durability == "turn" else None
            recovery = await kill_participant(cluster, victim, _say_nothing, where="", before=before, module=MODULE)
            recoveries.append(recovery.seconds)
            detections.append(recovery.seconds.detect if watching is None else await watching)
            work.append((await cluster.ask(victim.id, {"do": "returns"}))["times"])
    finally:
        await cluster.stop()
    parts = ", ".join(
        f"{part} {median([getattr(seconds, part) for seconds in recoveries]):.2f}"
        for part in ("restart", "load", "replay", "total")
    )
    case = f"{participants} processes, {agents} agents, durability {durability}"
    label = "kill to new turns everywhere" if durability == "epoch" else "kill to a new turn of the killed one"
    return [
        row_of(
            NAME,
            case,
            f"{label} / bare start",
            list(zip([seconds.total for seconds in recoveries], starts, strict=True)),
            unit="s",
            notes=f"detect {median(detections):.2f}, {parts} s; bare start {median(starts):.2f}; "
            f"CPU of the new process: {_cpu(work)}",
        ),
        row_of(
            NAME,
            case,
            f"{label} / {BAR_SECONDS:g} s",
            [(seconds.total, BAR_SECONDS) for seconds in recoveries],
            bar=1.0,
            unit="s",
            notes="the target is an absolute time, so the result depends on the machine",
        ),
    ]


def _cpu(work: list[dict[str, float]]) -> str:
    """Format the new process's CPU seconds per phase, which are more reliable than wall time on a busy machine."""
    marks = ("started", "entered", "resumed")
    medians = [median([times[f"{mark}_cpu"] for times in work]) for mark in marks if f"{mark}_cpu" in work[0]]
    steps = [medians[0], *(after - before for before, after in itertools.pairwise(medians))]
    return ", ".join(
        f"{phase} {step:.2f}" for phase, step in zip(("imports", "entering", "first turn"), steps, strict=False)
    )


async def _known_after(cluster: LocalCluster, name: str) -> float:
    """Return the seconds until the leader no longer counts the participant's current session as a member."""
    began = time.perf_counter()
    sessions: list[int] = []
    while True:
        listed = (await cluster.call("GET", "/v1/participants"))["participants"]
        (participant,) = [entry for entry in listed if entry["id"] == name]
        sessions = sessions or [participant["session"]]
        if participant["state"] != "member" or participant["session"] != sessions[0]:
            return time.perf_counter() - began
        await cluster.work_for(POLL_SECONDS)


async def _epoch_over(cluster: LocalCluster) -> None:
    epoch = await epoch_open(cluster, EPOCH_WAIT_SECONDS)
    while epoch in (await cluster.call("GET", "/v1/status"))["epochs"]["open"]:
        await cluster.work_for(POLL_SECONDS)


async def _bare_start() -> float:
    began = time.perf_counter()
    environment = {name: text for name, text in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    child = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        f"import {MODULE}, participant.runtime.participant, participant.runtime.network.transports.websocket.transport",
        env=environment,
    )
    if await child.wait():
        raise RuntimeError("a bare start failed")
    return time.perf_counter() - began


def _say_nothing(_line: str) -> None:
    """Ignore the demo's messages."""

"""Kills and restarts participants, and measures the time until all of them are working again.

The demo only restarts the process, as an init system would. The cluster recovers on its own, and the demo observes it
through the coordinators' API.
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Any

import msgspec

from protocol.errors import SnapshotError
from simulations.processes.demo.cluster import ClusterFailed

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.processes.demo.cluster import LocalCluster
    from simulations.processes.demo.process import Spec

RECOVERY_SECONDS = 60.0
POLL_SECONDS = 0.03


class RecoverySeconds(msgspec.Struct, kw_only=True):
    """Times from a kill until all work again. The parts add up to the total."""

    detect: float = 0.0
    """Time until the leader knew that the cluster must be rolled back."""
    restart: float = 0.0
    """Time from detection until the killed participant had restarted and could be restored."""
    load: float = 0.0
    """Time until every participant had its part of the epoch."""
    replay: float = 0.0
    """Time until every participant (with a turn log: the killed one) had finished a new turn."""
    total: float = 0.0

    def describe(self, *, alone: bool = False) -> str:
        """Format the times. `alone` means that the participant resumed from its log, without a rollback."""
        if alone:
            return (
                f"process restarted after {self.restart:.2f} s, state recovered from the log {self.load:.2f} s later, "
                f"a new turn after {self.replay:.2f} s more: {self.total:.2f} s in all"
            )
        return (
            f"detected after {self.detect:.2f} s, process restarted {self.restart:.2f} s later, "
            f"loaded in {self.load:.2f} s, new turns everywhere after {self.replay:.2f} s more: "
            f"{self.total:.2f} s in all"
        )


class Recovery(msgspec.Struct, kw_only=True):
    """One recovery after a kill: a rollback, or with logged turns the recovery of one participant alone."""

    participant: str
    incarnation: int
    epoch: int
    cause: str
    seconds: RecoverySeconds


async def recovery_of(cluster: LocalCluster) -> dict[str, Any]:
    """The state of recovery, from the leader; empty while there is none."""
    try:
        status = await cluster.call("GET", "/v1/status?fresh=1")
    except SnapshotError:
        return {}
    return {"incarnation": status["incarnation"], **status["recovery"]}


async def incarnation_of(cluster: LocalCluster) -> int:
    """The present incarnation."""
    while not (recovery := await recovery_of(cluster)):
        await cluster.work_for(POLL_SECONDS)
    return int(recovery["incarnation"])


async def kill_participant(
    cluster: LocalCluster,
    spec: Spec,
    say: Callable[[str], None],
    *,
    where: str,
    before: int,
    module: str = "simulations.processes.demo.process",
) -> Recovery:
    """Kill a participant with SIGKILL, start it again, and wait until all participants work.

    Args:
        cluster: The running cluster.
        spec: Configuration of the participant.
        say: Called with progress messages.
        where: Describes what the participant is doing when it is killed.
        before: The incarnation before the kill.
        module: Module that the new process runs.

    Raises:
        ClusterFailed: The cluster did not recover.
    """
    child = cluster.participants[spec.id]
    loop = asyncio.get_running_loop()
    child.kill()
    # Wall clock, as in the coordinators' records on the same machine.
    killed = loop.time()
    killed_at = time.time()
    await child.wait()
    agents = ", ".join(f"{kind}/{name}" for kind, name in spec.agents)
    say(f"SIGKILL to {spec.id} (process {child.pid}; {agents}), {where}")
    if spec.durability == "turn":
        return await _resumed(cluster, spec, say, before=before, killed=killed, module=module)
    starting = asyncio.create_task(cluster.start_participant(spec, module=module))
    try:
        record = await _wait_rollback(cluster, before, say, killed=killed)
        await starting
    finally:
        if not starting.done():
            starting.cancel()
    worked = await _first_turns(cluster, int(record["incarnation"]))
    total = worked - killed
    begun = record["started_at_ms"] / 1000 - killed_at
    restart = min(max(record["waited_ms"] / 1000, 0.0), max(begun, 0.0))
    load = record["took_ms"] / 1000
    seconds = RecoverySeconds(
        detect=round(max(begun - restart, 0.0), 3),
        restart=round(restart, 3),
        load=round(load, 3),
        replay=round(max(total - begun - load, 0.0), 3),
        total=round(total, 3),
    )
    say(f"  {seconds.describe()}")
    return Recovery(
        participant=spec.id,
        incarnation=int(record["incarnation"]),
        epoch=int(record["epoch"]),
        cause=str(record["cause"]),
        seconds=seconds,
    )


async def _resumed(
    cluster: LocalCluster, spec: Spec, say: Callable[[str], None], *, before: int, killed: float, module: str
) -> Recovery:
    """Wait until the participant continues from its log. There is no rollback."""
    loop = asyncio.get_running_loop()
    await cluster.start_participant(spec, module=module)
    after = await incarnation_of(cluster)
    if after != before:
        raise ClusterFailed(f"{spec.id} should have resumed from its log, but a rollback started incarnation {after}")
    deadline = loop.time() + RECOVERY_SECONDS
    while "resumed" not in (times := (await cluster.ask(spec.id, {"do": "returns"}))["times"]):
        if loop.time() > deadline:
            raise ClusterFailed(f"no new turn at {spec.id}")
        await cluster.work_for(POLL_SECONDS)
    seconds = RecoverySeconds(
        restart=round(times["started"] - killed, 3),
        load=round(times["entered"] - times["started"], 3),
        replay=round(times["resumed"] - times["entered"], 3),
        total=round(times["resumed"] - killed, 3),
    )
    say(f"  {spec.id} resumed from its turn log; the others kept running")
    say(f"  {seconds.describe(alone=True)}")
    return Recovery(participant=spec.id, incarnation=after, epoch=0, cause="killed", seconds=seconds)


async def _wait_rollback(
    cluster: LocalCluster, before: int, say: Callable[[str], None], *, killed: float
) -> dict[str, Any]:
    loop = asyncio.get_running_loop()
    reported = 0
    suspected = False
    recovery: dict[str, Any] = {}
    while loop.time() < killed + RECOVERY_SECONDS:
        recovery = await recovery_of(cluster) or recovery
        after = loop.time() - killed
        if recovery.get("state") == "stopped":
            break
        if not suspected and recovery.get("state") not in {None, "running"}:
            suspected = True
            say(f"  after {after:.2f} s the coordinators know: {recovery['why']}")
        last = recovery.get("last")
        if last is not None and recovery["incarnation"] > max(before, reported):
            reported = int(recovery["incarnation"])
            say(f"  incarnation {reported} begins from epoch {last['epoch']}: {last['cause']}")
        if reported > before and recovery["state"] == "running" and last is not None and last["state"] == "done":
            return dict(last)
        await cluster.work_for(POLL_SECONDS)
    raise ClusterFailed(f"the cluster did not recover: recovery is {recovery.get('state')}, {recovery.get('why')}")


async def _first_turns(cluster: LocalCluster, incarnation: int) -> float:
    """Instant at which every participant had finished a turn of this incarnation."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + RECOVERY_SECONDS
    waiting = set(cluster.participants)
    last = 0.0
    while loop.time() < deadline:
        for name in sorted(waiting):
            answer = await cluster.ask(name, {"do": "returns"})
            first = answer["first_turns"].get(str(incarnation))
            if first is not None:
                last = max(last, float(first))
                waiting.discard(name)
            elif answer["incarnation"] > incarnation:
                raise ClusterFailed(f"{name} is in incarnation {answer['incarnation']} already")
        if not waiting:
            return last
        await cluster.work_for(POLL_SECONDS)
    raise ClusterFailed(f"no new turn at {', '.join(sorted(waiting))} in incarnation {incarnation}")


async def epoch_open(cluster: LocalCluster, seconds: float) -> int:
    """Wait for an open epoch and return it; 0 if there was none in that time."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    while loop.time() < deadline:
        open_epochs = (await cluster.call("GET", "/v1/status"))["epochs"]["open"]
        if open_epochs:
            return int(open_epochs[0])
        await asyncio.sleep(0)
    return 0

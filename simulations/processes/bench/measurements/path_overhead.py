"""Path overhead: CPU time of a message with epochs every 2 s and every 200 ms, against the same without.

Measured on real processes: two participants over WebSocket, one coordinator, and a store on disk. Each participant has
500 KB of state, and each of 512 circulating messages changes 100 bytes, so every epoch finds all state dirty. Windows
without epochs, with one every 2 s and with one every 200 ms rotate in each cycle. The target applies to the
participants' CPU time, including threads; an extra row adds the coordinator's.

Reference: the same cycle's window without epochs, on the same processes.

An epoch costs a fixed amount of CPU time. A busy machine handles fewer messages between epochs, which worsens the
ratio, so the notes give the share of a core that the participants received.

Bound: a full epoch of 5,000 values encodes, hashes and compresses 500 KB in about 4 ms of CPU, plus 3 ms of bookkeeping
for values that change during capture. That is 0.4 % of a busy core every 2 s, and 3.5 % every 200 ms.
"""

from __future__ import annotations

import asyncio

from simulations.processes.bench.measure import Row, Settings, row_of, scratch_folder
from simulations.processes.bench.processes import Processes

NAME = "path-overhead"
UNDER_WAY = 512
INTERVALS = (0, 2000, 200)


async def run(settings: Settings) -> list[Row]:
    """Measure both intervals."""
    cycles = settings.pick(1, 6, 15)
    seconds = settings.pick(0.3, 4.0, 8.0)
    intervals = settings.pick((0, 200), INTERVALS, INTERVALS)
    windows: dict[int, list[tuple[float, float, int, float]]] = {interval: [] for interval in intervals}
    with scratch_folder() as folder:
        async with Processes(folder) as processes:
            await processes.inject(UNDER_WAY)
            await _window(processes, 200, min(seconds, 1.0))
            for cycle in range(cycles):
                for position in range(len(intervals)):
                    interval = intervals[(cycle + position) % len(intervals)]
                    windows[interval].append(await _window(processes, interval, seconds))
            aborted = sum(epoch["state"] == "aborted" for epoch in await processes.epochs())
    rows = []
    for interval in intervals[1:]:
        off = windows[0]
        on = windows[interval]
        share = sum(share for _, _, _, share in off) / len(off)
        notes = (
            f"{sum(epochs for _, _, epochs, _ in on)} epochs in {len(on) * seconds:.0f} s, {aborted} aborted; "
            f"{1e6 * sorted(own for own, _, _, _ in off)[len(off) // 2]:.1f} us a message without, "
            f"the two had {share:.2f} of a core"
        )
        case = f"an epoch every {interval / 1000:g} s"
        rows.append(
            row_of(
                NAME,
                case,
                "CPU-s per message, on / off",
                [(measured[0], baseline[0]) for measured, baseline in zip(on, off, strict=True)],
                bar={2000: 1.02, 200: 1.08}[interval],
                unit="CPU-s",
                notes=notes,
            )
        )
        rows.append(
            row_of(
                NAME,
                case,
                "the same with the coordinator's CPU",
                [(measured[1], baseline[1]) for measured, baseline in zip(on, off, strict=True)],
                unit="CPU-s",
            )
        )
    return rows


async def _window(processes: Processes, interval_ms: int, seconds: float) -> tuple[float, float, int, float]:
    """Return participants' CPU seconds per message, the same with the coordinator's, epochs ended, and cores used."""
    await processes.set_policy(interval_ms)
    await _quiet(processes, interval_ms)
    before = len(await processes.epochs())
    coordinator = processes.coordinator_cpu()
    cpu, turns = await processes.read()
    await asyncio.sleep(seconds)
    cpu_after, turns_after = await processes.read()
    async with asyncio.timeout(60):
        while turns_after == turns:  # on a busy machine, a short window may pass without a turn
            cpu_after, turns_after = await processes.read()
    coordinator_after = processes.coordinator_cpu()
    epochs = len(await processes.epochs()) - before
    await processes.set_policy(0)
    messages = turns_after - turns
    participant_cpu = cpu_after - cpu
    return (
        participant_cpu / messages,
        (participant_cpu + coordinator_after - coordinator) / messages,
        epochs,
        participant_cpu / seconds,
    )


async def _quiet(processes: Processes, interval_ms: int) -> None:
    """Wait until no epoch of the last window is open, unless this window has epochs, too."""
    still_open = not interval_ms
    while still_open:
        status = await processes.cluster.call("GET", "/v1/status")
        still_open = bool(status["epochs"]["open"])

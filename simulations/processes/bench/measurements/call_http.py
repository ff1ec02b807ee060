"""A call over HTTP: one durable call to a keyed agent, alone and from 64 clients.

Measured: a coordinator, a host and a caller, in separate processes. Each call carries an idempotency key, increments a
counter, and returns it.

References: a virtual object of Restate and an update of a Temporal workflow, called by the same program.

Bound: one request and one sync. With durability ``epoch``, the syncs of an epoch.
"""

from __future__ import annotations

from functools import partial

from simulations.processes.bench.measure import Row, Settings, peer_comparison_rows, round_robin
from simulations.processes.bench.systems import systems

NAME = "call-http"


async def run(settings: Settings) -> list[Row]:
    """Start all systems, and measure them alternately."""
    peers = settings.peers
    clients = settings.pick(4, 64, 64)
    seconds, load_seconds = settings.pick((0.0, 0.0), (0.7, 10.0), (3.0, 10.0))
    async with systems() as harness:
        callers = {durability: await harness.cleancut(durability) for durability in ("turn", "epoch")}
        if "Restate" in peers:
            callers["Restate"] = await harness.restate(peers["Restate"])
        if "Temporal" in peers:
            callers["Temporal"] = await harness.temporal(peers["Temporal"], clients)
        for caller in callers.values():
            await harness.per_second(caller, seconds, clients)
        latency = {name: partial(harness.median_ms, caller, seconds) for name, caller in callers.items()}
        times = await round_robin(latency, settings.pick(1, 5, 15))
        del callers["epoch"]
        throughput = {
            name: partial(harness.per_second, caller, load_seconds, clients) for name, caller in callers.items()
        }
        rates = await round_robin(throughput, settings.pick(1, 3, 9))
    rows = partial(peer_comparison_rows, NAME, peers=peers)
    load_case = f"calls over HTTP from {clients} clients, with `turn`"
    return [
        *rows("a call over HTTP, with `turn`", "ms", times, ours="turn", bars={"Restate": 0.3}),
        *rows("a call over HTTP, with `epoch`", "ms", times, ours="epoch", bars={}),
        *rows(load_case, "a second", rates, ours="turn", bars={"Restate": 3}, at_least=True),
    ]

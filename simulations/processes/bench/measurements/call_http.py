"""A call over HTTP: one durable call to a keyed agent, alone and from 64 clients.

Measured: a coordinator, a host and a caller, each in a process of its own. A call has a token, adds one to a number, and returns it.

References: a virtual object of Restate and an update of a Temporal workflow, called by the same program.

Bound: one request and one sync. With durability ``epoch``, the syncs of an epoch.
"""

from __future__ import annotations

from functools import partial

from simulations.processes.bench.measure import Row, Settings, in_turns, rows_beside_peers
from simulations.processes.bench.systems import systems

NAME = "call-http"


async def run(settings: Settings) -> list[Row]:
    """Start all systems, and call them in turns."""
    peers, clients = settings.peers, settings.pick(4, 64, 64)
    seconds, long = settings.pick((0.0, 0.0), (0.7, 10.0), (3.0, 10.0))
    async with systems() as each:
        callers = {durability: await each.cleancut(durability) for durability in ("turn", "epoch")}
        if "Restate" in peers:
            callers["Restate"] = await each.restate(peers["Restate"])
        if "Temporal" in peers:
            callers["Temporal"] = await each.temporal(peers["Temporal"], clients)
        for caller in callers.values():
            await each.per_second(caller, seconds, clients)
        one = {name: partial(each.median_ms, caller, seconds) for name, caller in callers.items()}
        times = await in_turns(one, settings.pick(1, 5, 15))
        del callers["epoch"]
        many = {name: partial(each.per_second, caller, long, clients) for name, caller in callers.items()}
        rates = await in_turns(many, settings.pick(1, 3, 9))
    rows = partial(rows_beside_peers, NAME, peers=peers)
    crowd = f"calls over HTTP from {clients} clients, with `turn`"
    return [
        *rows("a call over HTTP, with `turn`", "ms", times, ours="turn", bars={"Restate": 0.3}),
        *rows("a call over HTTP, with `epoch`", "ms", times, ours="epoch", bars={"Restate": 3}),
        *rows(crowd, "a second", rates, ours="turn", bars={"Restate": 3}, at_least=True),
    ]

"""An operator who ends or accepts held turns of the `edits` workload, and the oracle of those two exits (I103).

- The preview of a turn has at least as many side effects as the bank has booked for it.
- A turn whose end was acknowledged never runs again.
- A turn whose code was accepted is not held again on that code. The bank's oracle checks that it pays nobody twice.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Literal

from protocol.control.operator_requests import DecideTurns, ListTurns

if TYPE_CHECKING:
    from collections.abc import Mapping

    from simulations.cluster.participant import ParticipantProcess
    from simulations.workloads.edits.agents import Order


async def take_exits(process: ParticipantProcess, orders: Mapping[str, Order]) -> None:
    """Decide about each held turn of a participant. Only an edit that moves no money is accepted."""
    page = await request(process, ListTurns(kind="buyer", causes=("held",), limit=len(orders) + 1))
    for turn in page.get("turns", ()):
        order = orders[turn["agent"].partition("/")[2]]
        if order.requests.exit == "end":
            order.requests.report("is still held, although an operator has ended its turn")
        if turn["effect_count"] < order.payments[order.is_past_commit]:
            order.requests.report(f"has paid {order.payments[order.is_past_commit]} times, but its preview is {turn}")
        action: Literal["accept", "end"] = "accept" if order.plan.edit.endswith("lookup") else "end"
        # A decision can take effect although its acknowledgement is lost.
        if action == "accept":
            order.pinned_release = order.release
            order.requests.release_past()
        else:
            order.needs_decision = True
        result = await request(process, DecideTurns(action=action, turns={turn["agent"]: turn["id"]}, why="", by="ann"))
        if result.get("turns") and result["durable"]:
            process.cluster.probes.hit(f"exact.exit_{action}")
            order.requests.exit = action


async def request(process: ParticipantProcess, wanted: ListTurns | DecideTurns) -> dict[str, Any]:
    """Make an operator's request about blocked turns. Return its answer, or nothing if it is refused."""
    response = await process.consult(wanted)
    return {} if response.code else dict(json.loads(response.body))

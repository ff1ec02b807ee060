"""Checks the `orders` workload, in which desk agents charge orders at a bank and emit receipts to an archive.

At each cut, every handled order was handled once and charged, and the state holds the answers of the bank and the
approver (invariants I6 and I29). At the end, no acknowledged input is missing (I19) and every receipt is in the archive
(I30). Charges and answers for undone work are allowed, because external systems do not roll back.

Run option: `elsewhere` (agents move between hosts).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from simulations.world.event_queue import SECOND
from simulations.world.state_forms import agent_fields
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.workloads.orders import Orders


def check_orders(where: str, fields: dict[str, Any], orders: Orders) -> None:
    """Check one desk's state.

    Raises:
        Violation: I6, I29.
    """
    charges = orders.outside.bank.charges
    receipts = dict(fields.get("receipts", {}))
    for order, count in dict(fields.get("handled", {})).items():
        if count != 1:
            raise Violation("I6", f"{where}: order {order} was handled {count} times")
        charge = charges.get(order)
        if charge is None:
            raise Violation("I29", f"{where}: order {order} was handled, and never charged")
        if receipts.get(order) != charge.result:
            raise Violation(
                "I29",
                f"{where}: it remembers {receipts.get(order)} for order {order}, and the bank said {charge.result}",
            )
    for pair, result in dict(fields.get("pairs", {})).items():
        charge = charges.get(pair)
        if charge is None or charge.result != result:
            raise Violation("I29", f"{where}: it remembers {result} for {pair}, and the bank has {charge}")
    for order, answer in dict(fields.get("answers", {})).items():
        given_answer = orders.told.get(order, answer)
        if given_answer != answer:
            raise Violation("I29", f"{where}: order {order} was answered {given_answer!r}, and it remembers {answer!r}")


def _may_be_lost(cluster: SimulatedCluster, orders: Orders, token: str, desk: str, logs: list[str]) -> bool:
    """Whether an order may be missing because its log's disk, its desk or its participant is permanently gone."""
    if token in orders.lost or desk.partition("/")[2] in cluster.have_left or cluster.placements.was_abandoned(desk):
        return True
    if cluster.options.database:
        # Another worker recovers the log from the database.
        return False
    gone = {*cluster.have_left, *cluster.absent}
    if logs:
        return gone.issuperset(logs)
    # The acknowledgement was lost, so the receiver is unknown: the customer's own participant, or any if agents move.
    receivers = cluster.participants if cluster.options.elsewhere else [token.partition("-")[0]]
    return not gone.isdisjoint(receivers)


def require_orders(cluster: SimulatedCluster, orders: Orders) -> None:
    """Wait until the cluster is idle, then check all orders and receipts.

    Raises:
        Violation: I6, I19, I29.
        LivenessViolation: I30.
    """

    def at_rest() -> bool:
        # Customers keep retrying unaccepted orders even when the cluster is idle.
        return not any(orders.waiting.values()) and cluster.idle()

    if not cluster.world.run(cluster.world.now + 60 * SECOND, until=at_rest):
        raise LivenessViolation("L9", f"orders that are not taken or not handled after 60 s: {orders.waiting}")
    desks: dict[str, dict[str, Any]] = {
        host.id: {
            name: dict(value) if isinstance(value, list) else value for name, value in agent_fields(host.agent).items()
        }
        for process in cluster.processes.values()
        if process.member
        for host in process.hosts
        if host.id.startswith("desk/")
    }
    for name, fields in desks.items():
        check_orders(name, fields, orders)
    for token, (desk, logs) in orders.acknowledged.items():
        if _may_be_lost(cluster, orders, token, desk, logs):
            continue
        name = orders.names.now(desk)
        if name not in desks and cluster.options.elsewhere and not cluster.fleet.has_registered(desk.partition("/")[2]):
            continue  # it waits for a desk that nobody hosts
        if token not in desks.get(name, {}).get("handled", {}):
            raise Violation(
                "I19", f"input {token} for {desk} was acknowledged, is in the logs of {logs}, and is not there"
            )
    expected = {order: fields["receipts"][order] for fields in desks.values() for order in fields.get("handled", {})}

    def missing() -> list[str]:
        archived = {}
        for payload in orders.outside.archive.kept.values():
            receipt = msgspec.msgpack.decode(payload)
            archived[receipt["order"]] = receipt["result"]
        return [order for order, result in expected.items() if archived.get(order) != result]

    deadline = cluster.world.now + 60 * SECOND
    while missing() and cluster.world.now < deadline:
        cluster.world.run(cluster.world.now + SECOND)
    if missing():
        raise LivenessViolation(
            "I30", f"receipts that are not in the archive after 60 s: {missing()[:4]} of {len(expected)}"
        )

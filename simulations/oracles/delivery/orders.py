"""I29 for charges, I19 for acknowledged input, I30 for receipts: compares the bank and the archive with the agents.

At each cut no order was handled twice, each was charged, and the state has the answers of the bank and of the person. At the end every order
that counts was charged once, its receipt is in the archive, and no acknowledged input is missing. Charges and answers of work that was undone
are allowed, because the world outside does not roll back.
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
    """Judge one desk's state.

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
        told = orders.told.get(order, answer)
        if told != answer:
            raise Violation("I29", f"{where}: order {order} was answered {told!r}, and it remembers {answer!r}")


def _may_be_lost(cluster: SimulatedCluster, orders: Orders, token: str, desk: str, logs: list[str]) -> bool:
    """An order may be missing: the disk with its log is lost, its desk has left or was given up, or the participant never comes back."""
    if token in orders.lost or desk.partition("/")[2] in cluster.have_left or cluster.placements.gave_up(desk):
        return True
    if cluster.options.database:
        return False  # others go on from the log
    gone = {*cluster.have_left, *cluster.absent}
    if logs:
        return gone.issuperset(logs)
    # The acknowledgement was lost. The participant that took the order is the customer's own, or any if customers go elsewhere.
    takers = cluster.participants if cluster.options.elsewhere else [token.partition("-")[0]]
    return not gone.isdisjoint(takers)


def demand_orders(cluster: SimulatedCluster, orders: Orders) -> None:
    """Judge the end, in a quiet world.

    Raises:
        Violation: I6, I19, I29.
        LivenessViolation: I30.
    """

    def at_rest() -> bool:
        # A customer repeats an order that was not taken, also when the world is quiet.
        return not any(orders.waiting.values()) and cluster.idle()

    if not cluster.world.run(cluster.world.now + 60 * SECOND, until=at_rest):
        raise LivenessViolation("L9", f"orders that are not taken or not handled after 60 s: {orders.waiting}")
    desks: dict[str, dict[str, Any]] = {
        host.id: {
            name: dict(found) if isinstance(found, list) else found for name, found in agent_fields(host.agent).items()
        }
        for life in cluster.lives.values()
        if life.member
        for host in life.hosts
        if host.id.startswith("desk/")
    }
    for name, fields in desks.items():
        check_orders(name, fields, orders)
    for token, (desk, logs) in orders.acknowledged.items():
        if _may_be_lost(cluster, orders, token, desk, logs):
            continue
        name = orders.names.now(desk)
        if name not in desks and cluster.options.elsewhere and not cluster.fleet.has_come(desk.partition("/")[2]):
            continue  # it waits for a desk that nobody hosts
        if token not in desks.get(name, {}).get("handled", {}):
            raise Violation(
                "I19", f"input {token} for {desk} was acknowledged, is in the logs of {logs}, and is not there"
            )
    wanted = {order: fields["receipts"][order] for fields in desks.values() for order in fields.get("handled", {})}

    def missing() -> list[str]:
        kept = {}
        for payload in orders.outside.archive.kept.values():
            receipt = msgspec.msgpack.decode(payload)
            kept[receipt["order"]] = receipt["result"]
        return [order for order, result in wanted.items() if kept.get(order) != result]

    bound = cluster.world.now + 60 * SECOND
    while missing() and cluster.world.now < bound:
        cluster.world.run(cluster.world.now + SECOND)
    if missing():
        raise LivenessViolation(
            "I30", f"receipts that are not in the archive after 60 s: {missing()[:4]} of {len(wanted)}"
        )

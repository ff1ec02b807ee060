"""I33 for senders: the bytes of messages that a participant keeps are bounded.

Before the product accepts an input, it compares the limit with sums that it keeps up to date. This judge computes the sums from the queues
themselves. If all messages come from outside and agents only pass them on, there is at most the limit and one message in flight. A message may
grow while it is passed on. Messages for an agent that nobody hosts, or for a participant without a connection, have a limit of their
own, and keep no other input out.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from simulations.world.violations import Violation

if TYPE_CHECKING:
    from simulations.cluster.participant import ParticipantLife

MESSAGE_MAX: Final = 2_000
"""Bytes of one message, its envelope included."""


def held_up_bytes(life: ParticipantLife) -> int:
    """Bytes that cannot leave now, because their agent is missing or out of reach."""
    peers = life.machine.router.peers()
    return life.machine.unrouted_bytes + sum(peer.outgoing_bytes for peer in peers if not peer.connected)


def check_memory(life: ParticipantLife, limit: int, *, growth: int, bounded: bool = True, held_up: int = 0) -> None:
    """Judge one participant now.

    Args:
        life: Which.
        limit: On what is in flight when an input is accepted.
        growth: A message may grow by this factor while it is passed on.
        bounded: All of its input comes from outside; False: only the sums are looked at.
        held_up: `held_up_bytes` when the last input was accepted.

    Raises:
        Violation: I33.
    """
    machine, scheduler = life.machine, life.scheduler
    mailboxes = sum(len(data) for host in life.hosts for _, data in host.unhandled())
    peers = machine._streams.peers.values()  # noqa: SLF001 - no interface tells
    check_sums(
        life.name,
        {
            "in mailboxes": (scheduler.mailbox_bytes, mailboxes),
            "in channels": (machine.outgoing_bytes, sum(peer.outgoing_bytes for peer in peers)),
        },
    )
    if bounded:
        check_bound(life.name, life.in_flight_bytes, growth * (limit + MESSAGE_MAX) + held_up)


def check_sums(name: str, sums: dict[str, tuple[int, int]]) -> None:
    """Compare the product's sums with the queues."""
    for what, (kept, there) in sums.items():
        if kept != there:
            raise Violation("I33", f"{name} counts {kept} bytes {what}; there are {there}")


def check_bound(name: str, in_flight: int, bound: int) -> None:
    """Compare what is in flight with its bound."""
    if in_flight > bound:
        raise Violation("I33", f"{name} has {in_flight} bytes in flight; outside input brings it to {bound} at most")

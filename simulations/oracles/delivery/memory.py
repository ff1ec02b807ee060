"""Checks that a participant buffers a bounded number of message bytes (invariant I33).

Before accepting an input, a participant compares its running byte counts with a limit. This oracle recomputes the
counts from the queues. If all messages are external input that agents only forward, at most the limit plus one message
is in flight, times the factor by which forwarding enlarges a message. Messages for an unhosted agent or a disconnected
participant have a separate limit and do not block other input.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from simulations.world.violations import Violation

if TYPE_CHECKING:
    from simulations.cluster.participant import ParticipantProcess

MESSAGE_MAX: Final = 2_000
"""Bytes of one message, its envelope included."""


def held_up_bytes(process: ParticipantProcess) -> int:
    """Return the bytes that cannot be sent because their target is unhosted or unreachable."""
    peers = process.machine.router.peers()
    return process.machine.unrouted_bytes + sum(peer.outgoing_bytes for peer in peers if not peer.connected)


def check_memory(
    process: ParticipantProcess, limit: int, *, growth: int, bounded: bool = True, held_up: int = 0
) -> None:
    """Check one participant now.

    Args:
        process: The participant's process.
        limit: Maximum bytes in flight at which an input is still accepted.
        growth: A message may grow by this factor while it is passed on.
        bounded: All of its input comes from outside; False: only the sums are looked at.
        held_up: `held_up_bytes` when the last input was accepted.

    Raises:
        Violation: I33.
    """
    machine = process.machine
    scheduler = process.scheduler
    mailboxes = sum(len(data) for host in process.hosts for _, data in host.unhandled())
    peers = machine._streams.peers.values()  # noqa: SLF001 - not exposed publicly
    check_sums(
        process.name,
        {
            "in mailboxes": (scheduler.queue.mailbox_bytes, mailboxes),
            "in channels": (machine.outgoing_bytes, sum(peer.outgoing_bytes for peer in peers)),
        },
    )
    if bounded:
        check_bound(process.name, process.in_flight_bytes, growth * (limit + MESSAGE_MAX) + held_up)


def check_sums(name: str, sums: dict[str, tuple[int, int]]) -> None:
    """Compare the product's sums with the queues."""
    for location, (counted, actual) in sums.items():
        if counted != actual:
            raise Violation("I33", f"{name} counts {counted} bytes {location}; there are {actual}")


def check_bound(name: str, in_flight: int, bound: int) -> None:
    """Compare what is in flight with its bound."""
    if in_flight > bound:
        raise Violation("I33", f"{name} has {in_flight} bytes in flight; outside input brings it to {bound} at most")

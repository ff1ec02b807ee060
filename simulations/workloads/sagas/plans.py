"""Generates a saga as data. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from simulations.world.prng import Prng

COMPENSATING_SHAPES: Final = ("reraise", "reject", "fallback", "finally", "flag")
"""A trip books a car and a flight. If the flight fails, it cancels the car, and raises or takes a train. With
``finally`` it always gives the car back, like a lease. With ``flag``, it learns of the error through a variable."""
RETRIED_SHAPES: Final = ("unguarded", "inspect", "background")
"""These trips do not act on the error, or only with a repeatable step. A retry must finish them."""
CANCELLING_SHAPES: Final = ("cancel-wait", "timeout", "cancel-handle")
"""A parent cancels a child that holds a room and would wait for an hour, and then refunds."""
RACING_SHAPES: Final = ("race", "impatient", "poll")
"""The child ends soon. One parent cancels it, and refunds only if that was in time. The others give up waits for the
result and wait again, which must not cancel the child."""
GIVING_UP_SHAPES: Final = ("deadline", "group")
"""A trip stops waiting for a step, and compensates. A deadline ends the retries of a flight. A failing task group
leaves the request for a room running, which ``on_cancel="wait"`` must await."""
REMINDING_SHAPES: Final = ("remind", "remind-too-late")
"""A parent sends a reminder between two waits. A child without a cleanup continues, and one with a cleanup must not."""
BLOCK_SHAPES: Final = ("block", "block-in-handler", "block-group", "block-cancelled")
"""A trip uses ``ctx.saga()``: in its workflow, in an agent that it calls, with a task group, or in a child that it
cancels at any moment."""
EXACT_SHAPES: Final = ("block-exact",)
"""A block whose arguments change after its steps have started (`simulations.workloads.sagas.exact_block`)."""
STAYING_SHAPES: Final = (*CANCELLING_SHAPES, *RACING_SHAPES, *REMINDING_SHAPES)
SHAPES: Final = (*COMPENSATING_SHAPES, *RETRIED_SHAPES, *STAYING_SHAPES, *GIVING_UP_SHAPES)


class Plan(msgspec.Struct, frozen=True):
    """The argument of a saga and of its children."""

    shape: str
    flight_by: str
    """``step``, ``retried-step`` or ``child``."""
    compensate_by: str
    """``step``, ``send``, ``call`` or ``start``."""
    outage: int
    """How many attempts to book the flight fail."""
    invoice_fails: bool
    """Whether the last step fails once, which causes a retry after any compensation."""
    has_grandchild: bool
    pauses: tuple[float, ...]
    """Three sleeps in seconds, during which faults may come. A pause of zero is left out."""


def generate_plan(random: Prng, shapes: tuple[str, ...]) -> Plan:
    """Generate a saga of one of these shapes."""
    shape = random.pick(shapes)
    # A child's rejection is its final outcome, so no retry of the parent could get past it.
    flights = ("step", "retried-step") if shape in RETRIED_SHAPES else ("step", "step", "retried-step", "child")
    return Plan(
        shape=shape,
        flight_by=random.pick(flights),
        compensate_by=random.pick(("step", "send", "call", "start")),
        outage=random.pick((0, 1, 2, 2)),
        invoice_fails=bool(random.chance(1, 2)),
        has_grandchild=shape != "race" and bool(random.chance(1, 3)),
        pauses=tuple(random.pick((0.0, 0.0, 0.1, 0.4, 0.8)) for _ in range(3)),
    )

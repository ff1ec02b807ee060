"""The leader's fair queue for one limit (a cluster-wide quota): decides which step gets the next permit. No I/O.

1. The highest priority goes first, except that a priority which was passed over `PASSES_MAX` times gets one permit.
2. The last free slot goes to the tenant with the fewest running steps, so slow steps cannot take over the concurrency.
3. Otherwise the tenant that has had the least goes first, in requests or in tokens. A tenant saves up nothing
   while it is idle.
4. Otherwise the oldest step goes first.

A permit that is returned unused, as by a step whose result was already recorded, does not count for rules 1 and 3.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING, Final, TypeAlias

from msgspec.structs import replace

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from coordinator.leader.limits.meter import Charge
    from protocol.control.permits import PermitState

PASSES_MAX: Final = 9

PoolKey: TypeAlias = tuple[str, str]
"""A limit's name, and a value of its ``per`` label."""


class Ticket:
    """The leader's record of one permit, from its request until its end."""

    __slots__ = (
        "charges",
        "convoy",
        "cost",
        "estimate",
        "had_turn",
        "joint",
        "passes",
        "recalled",
        "session",
        "since",
        "started",
        "state",
        "unsaved",
    )

    def __init__(self, session: int, state: PermitState, now: int) -> None:
        self.session = session
        self.state = state
        """As last reported."""
        self.since = now - state.age_ns
        self.charges: tuple[Charge, Charge] | None = None
        """What it has taken from the request rate and the token rate. None until it is granted."""
        self.cost = 0.0
        """What its grant has added to its tenant's lead."""
        self.passes = 0
        """How often its priority had been passed over when it was granted."""
        self.started = False
        self.recalled = False
        self.estimate = 0
        """The step's estimate when it was granted, without the tokens that were expected to be cached."""
        self.unsaved = False
        """Whether it is granted, but the ledger has yet to count it."""
        self.joint: tuple[Ticket, ...] = ()
        """For a step with several limits, its ticket for each (`coordinator.leader.limits.joint`)."""
        self.convoy: Mapping[Ticket, None] | None = None
        """While such a step is in this ticket's queue: that step, and those that wait behind it."""
        self.had_turn = False
        """Whether such a step has been at the front of this ticket's queue."""
        if state.also:
            states = (replace(state, limit=limit, key=key, tenant=tenant, also=()) for limit, key, tenant in state.also)
            self.joint = (self, *(Ticket(session, other, now) for other in states))
            for part in self.joint:
                part.joint = self.joint

    @property
    def parts(self) -> tuple[Ticket, ...]:
        """The step's ticket for each of its limits. The first one stands for the step."""
        return self.joint or (self,)

    @property
    def key(self) -> PoolKey:
        """Identifies its pool."""
        return self.state.limit, self.state.key

    @property
    def slot(self) -> tuple[int, int]:
        """Its slot, unique in the cluster."""
        return self.session, self.state.slot


class FairQueue:
    """The waiting steps of one quota. A decision takes time in proportion to the tenants, and not to the steps."""

    def __init__(self) -> None:
        self._lines: dict[tuple[object, ...], OrderedDict[Ticket, None]] = {}
        """Steps that only their age tells apart, oldest first."""
        self._passes: dict[int, int] = {}
        """Priority -> the permits that higher ones have had since its own last one."""
        self._lead: dict[int, dict[str, float]] = {}
        """Priority -> tenant -> how far it is ahead of an even share."""

    def __bool__(self) -> bool:
        return bool(self._lines)

    def __iter__(self) -> Iterator[Ticket]:
        for line in self._lines.values():
            for ticket in line:
                if ticket.convoy is None:
                    yield ticket
                else:
                    index = ticket.parts.index(ticket)
                    yield from (step.parts[index] for step in ticket.convoy)

    def add(self, ticket: Ticket) -> None:
        """Queue a step."""
        self._lines.setdefault(_line_of(ticket), OrderedDict())[ticket] = None

    def remove(self, ticket: Ticket) -> None:
        """Take a step out of the queue."""
        key = _line_of(ticket)
        del self._lines[key][ticket]
        if not self._lines[key]:
            del self._lines[key]

    def heads(self) -> list[Ticket]:
        """Return the steps that could be next."""
        return [next(iter(line)) for line in self._lines.values()]

    def choose(self, heads: Sequence[Ticket], running: Mapping[str, int]) -> Ticket:
        """Return the next of these steps. `running` has the tenants' permits if slots are scarce, and else nothing."""
        priorities = {ticket.state.priority for ticket in heads}
        overdue = [priority for priority in priorities if self._passes.get(priority, 0) >= PASSES_MAX]
        priority = min(overdue) if overdue else max(priorities)
        lead = self._lead.get(priority, {})
        return min(
            (ticket for ticket in heads if ticket.state.priority == priority),
            key=lambda ticket: (running.get(ticket.state.tenant, 0), lead.get(ticket.state.tenant, 0), ticket.since),
        )

    def serve(self, ticket: Ticket, heads: Sequence[Ticket], cost: float) -> None:
        """Remove the step that was chosen among `heads`, and charge its tenant and its priority."""
        self.remove(ticket)
        priority = ticket.state.priority
        ticket.passes = self._passes.pop(priority, 0)
        for lower in {head.state.priority for head in heads if head.state.priority < priority}:
            self._passes[lower] = self._passes.get(lower, 0) + 1

        waiting = {head.state.tenant: 0.0 for head in heads if head.state.priority == priority}
        lead = waiting | self._lead.get(priority, {})
        if lead[ticket.state.tenant] > min(lead[tenant] for tenant in waiting):
            return  # rule 2 gave this permit out of turn, which must not build up a debt
        ticket.cost = cost
        lead[ticket.state.tenant] += cost
        share = cost / len(waiting)
        self._lead[priority] = {
            tenant: ahead - share for tenant, ahead in lead.items() if tenant in waiting or ahead > share
        }

    def refund(self, ticket: Ticket) -> None:
        """Give an unused permit's priority and tenant their places back."""
        priority = ticket.state.priority
        self._passes[priority] = max(self._passes.get(priority, 0), ticket.passes)
        lead = self._lead.get(priority, {})
        if ticket.cost and ticket.state.tenant in lead:
            lead[ticket.state.tenant] -= ticket.cost
            # The sum must stay the same, because a new tenant starts at 0.
            for tenant in lead:
                lead[tenant] += ticket.cost / len(lead)


def _line_of(ticket: Ticket) -> tuple[object, ...]:
    # Steps with several limits enter a queue when they are old already, and must not stand behind newer ones.
    return *line_of(ticket.session, ticket.state), bool(ticket.joint)


def line_of(session: int, state: PermitState) -> tuple[object, ...]:
    """Return what tells the steps of one pool apart, other than their age."""
    # A step that shares a slot can start when no slot is free, so it must not stand behind one that cannot.
    shared_slot = 0 if state.slot == state.id else state.slot
    return state.priority, state.tenant, session, shared_slot

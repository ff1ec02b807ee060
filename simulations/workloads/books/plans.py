"""Generates the cases of the `books` workload. A case is a few orders that compete for agents of its own.

* A *contest* has orders for one account, hall or subscription, which cannot serve them all. Any of them may fail at any
  point, and the first may be given up after it has paid.
* In an *overtaking*, the first order fails until the second has passed it. An agent that is held never finishes.
* *Transfers* go round a ring of accounts by `ctx.call`, so their calls form cycles.
* In a *dropping*, the only order sends a compensation, and is then rejected or cancelled.
* One more contest has a first order that is rejected or cancelled at any moment, with or without a cleanup.

Some handlers catch a lost answer, and some transfers pay a fee first (`_with_hazards`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from simulations.world.prng import shuffled

if TYPE_CHECKING:
    from simulations.world.prng import Prng

OPENING_BALANCE: Final = 100
ATTEMPTS: Final = 5
"""The attempts of the default policy in this workload. Production's would last ten minutes."""
GIVING_UP: Final = ("rejected", "cancelled", "outage", "bounce")
"""What may follow the first payment. An outage outlasts `ATTEMPTS`, and a bounce is a `StepFailed`."""
OVERTAKINGS: Final = ("no-step", "lookup", "declined", "stateless", "declared", "awaits-task", "read")
"""Why the second order may pass: the first has had no side effect (three ways), has not used the state, has
``Retry(overtake=True)`` or has only waited for the second's task; or the second only reads."""
SCHEDULE: Final = "schedule"
"""A form of ``stateless``. A schedule sends the first order, and the second cancels that schedule as it passes."""
_ROUTES: Final = ("input", "call", "send", "agent-call", "timer")
_SPELLINGS: Final = ("plain", "idempotent", "resolve", "nested", "cashier", "no-token")
CLEANUPS: Final = ("none", "commit", "refund", "earlier-write-off")
"""How a handler declares its ending. The last one writes off an earlier step, which does not cover the payment."""
_POINTS_BEFORE_PAYMENT: Final = ("start", "decided", "bank-declines")
_POINTS_AFTER_PAYMENT: Final = ("paid", "mail", "end")


class Order(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, repr_omit_defaults=True):
    """Asks an agent for one payment. It is also the message."""

    name: str
    agent: str
    cents: int = 0
    route: str = "input"
    """How it reaches the agent."""
    at_ms: int = 0
    """When its customer submits it, from the start of the run."""
    failures: tuple[str, ...] = ()
    """The points at which its attempts fail, one after the other."""
    pause_ms: int = 0
    """How long its handler waits in the middle of the turn."""
    ending: str = ""
    """One of `GIVING_UP`, or ""."""
    ends_at: str = "paid"
    """Where it is rejected: ``decided``, ``paid`` or ``end``."""
    cancel_ms: int | None = None
    """When it is cancelled, from the start of the run. None: once it has paid and waits."""
    payee: str = ""
    """The account that a transfer credits."""
    cancels: str = ""
    """The order whose timer it cancels, instead of paying."""
    pays_fee: bool = False
    """A transfer pays the bank before it calls."""
    is_sent_once: bool = False
    """Once it has paid, its relay does not send it again after a rollback."""


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """One case. The names of its agents and orders start with its own."""

    name: str
    shape: str
    """``contest``, ``transfers``, ``dropping``, `SCHEDULE` or one of `OVERTAKINGS`."""
    orders: tuple[Order, ...]
    spelling: str = "idempotent"
    """How the handler pays."""
    books_last: bool = False
    """Whether the handler changes its state only after its last step."""
    call_seconds: float | None = None
    """The timeout of a transfer's call. A short one ends the call before its cycle is found."""
    catches: bool = False
    """Whether the handler catches the errors of its payment, and then books nothing."""
    cleanup: str = "none"
    """One of `CLEANUPS`."""
    bank_ms: int = 50
    """How long the bank takes to answer."""


def generate_plans(random: Prng, *, last_fault_ms: int) -> list[Plan]:
    """Generate the cases of a run. The last fault finds the first case in progress."""

    def start_ms() -> int:
        return random.between(500, max(500, last_fault_ms - 200))

    starts_ms = {"a": last_fault_ms - random.between(150, 700), "b": start_ms(), "c": start_ms()}
    contests = [_contest(random, name, at_ms) for name, at_ms in starts_ms.items()]
    generate_other = random.pick((_overtaking, _transfers))
    plans = [*contests, generate_other(random, "d", start_ms())]
    plans = [*(_with_hazards(random, plan) for plan in plans), _dropping(random, "e", start_ms())]
    return [_with_forgetful_relay(random, plan) for plan in plans]


def _with_forgetful_relay(random: Prng, plan: Plan) -> Plan:
    first, *others = plan.orders
    if plan.shape != "contest" or first.route != "send" or first.ending or not random.chance(2, 3):
        return plan
    return msgspec.structs.replace(plan, orders=(msgspec.structs.replace(first, is_sent_once=True), *others))


def _with_hazards(random: Prng, plan: Plan) -> Plan:
    replace = msgspec.structs.replace
    if plan.shape == "contest" and random.chance(1, 2):
        return replace(plan, catches=True, books_last=True)
    if plan.shape == "transfers":
        # One account of the ring pays no fee, so each cycle has a turn that can withdraw its call.
        exempt = plan.orders[0].agent
        return replace(plan, orders=tuple(replace(order, pays_fee=order.agent != exempt) for order in plan.orders))
    return plan


def generate_ending(random: Prng, name: str, *, last_fault_ms: int) -> Plan:
    """Generate a contest whose first order is rejected or cancelled at any moment."""
    start_ms = random.between(500, max(500, last_fault_ms - 200))
    orders = [
        Order(name=f"{name}-{number}", agent=f"account/{name}", cents=60, at_ms=start_ms + 100 * number, route=route)
        for number, route in enumerate(("input", random.pick(("input", "send", "agent-call"))))
    ]
    spelling = random.pick((*_SPELLINGS, "two-halves", "committing-cashier"))
    failures = ("second-half",) if spelling == "two-halves" else _failures(random) if random.chance(1, 4) else ()
    orders[0] = msgspec.structs.replace(
        orders[0],
        ending=random.pick(("rejected", "cancelled", "cancelled")),
        ends_at=random.pick(("decided", "paid", "end")),
        cancel_ms=start_ms + random.below(random.pick((300, 1000))),
        failures=failures,
        pause_ms=random.pick((0, 200)),
    )
    return Plan(
        name=name,
        shape="contest",
        orders=tuple(orders),
        spelling=spelling,
        books_last=random.chance(1, 2),
        cleanup=random.pick(CLEANUPS),
        bank_ms=random.pick((50, 400)),
    )


def _dropping(random: Prng, name: str, start_ms: int) -> Plan:
    ending = random.pick(("rejected", "cancelled"))
    order = Order(name=f"{name}-0", agent=f"refunder/{name}", at_ms=start_ms, ending=ending)
    return Plan(name=name, shape="dropping", orders=(order,))


def _contest(random: Prng, name: str, start_ms: int) -> Plan:
    kind = random.pick(("account", "account", "hall", "subscription", "ordered-account"))
    orders = [
        Order(
            name=f"{name}-{number}",
            agent=f"{kind}/{name}",
            cents=random.between(40, 70),
            route=random.pick(_ROUTES),
            at_ms=start_ms + number * random.below(300),
            failures=_failures(random) if number == 0 or random.chance(1, 3) else (),
            pause_ms=random.pick((0, 0, 400)),
        )
        for number in range(random.between(2, 3))
    ]
    if kind == "subscription":
        orders[0] = msgspec.structs.replace(orders[0], route="timer")
        if random.chance(1, 2):
            orders[-1] = msgspec.structs.replace(orders[-1], cancels=orders[0].name)
    elif random.chance(2, 5):
        orders[0] = _with_ending(orders[0], random.pick(GIVING_UP))
    spelling = random.pick(_SPELLINGS)
    return Plan(name=name, shape="contest", orders=tuple(orders), spelling=spelling, books_last=random.chance(1, 2))


def _failures(random: Prng) -> tuple[str, ...]:
    """Generate fewer failures than `ATTEMPTS`."""
    points = []
    if random.chance(1, 3):
        points.append(random.pick(_POINTS_BEFORE_PAYMENT))
    if random.chance(3, 4):
        points.append(random.pick(("bank-times-out", *_POINTS_AFTER_PAYMENT)))
        # A retry may fail before it has reached its payment again.
        points += [random.pick(("start", "decided", *_POINTS_AFTER_PAYMENT)) for _ in range(random.below(3))]
    if points[-1:] == ["bank-times-out"]:
        points.append("bank-unreachable")
    return tuple(points)


def _with_ending(order: Order, ending: str) -> Order:
    failures = {"outage": ("mail",) * (ATTEMPTS + 1), "bounce": ("bounce",)}.get(ending, order.failures)
    # A cancellation names the token of an input.
    route = "input" if ending == "cancelled" else order.route
    return msgspec.structs.replace(order, ending=ending, failures=failures, route=route)


def _overtaking(random: Prng, name: str, start_ms: int) -> Plan:
    shape = random.pick(OVERTAKINGS)
    agent = f"webhook/{name}" if shape == "declared" else f"worker/{name}"
    first = Order(name=f"{name}-0", agent=agent, route=random.pick(_ROUTES), at_ms=start_ms)
    # It needs another sender, because each sender's messages keep their order.
    route = "read" if shape == "read" else random.pick(("send", "agent-call"))
    second = Order(name=f"{name}-1", agent=agent, route=route)
    if shape == "stateless" and first.route not in {"input", "send"}:
        replace = msgspec.structs.replace
        scheduled = replace(first, agent=f"pinger/{name}", route="timer")
        return Plan(name=name, shape=SCHEDULE, orders=(scheduled, replace(second, agent=scheduled.agent)))
    return Plan(name=name, shape=shape, orders=(first, second))


def _transfers(random: Prng, name: str, start_ms: int) -> Plan:
    kind = random.pick(("trader", "trader", "ordered-trader"))
    ring = [f"{kind}/{name}-{number}" for number in range(random.between(2, 3))]
    pairs = [(payer, ring[index - 1]) for index, payer in enumerate(ring)]
    orders = [
        Order(
            name=f"{name}-{number}",
            agent=payer,
            payee=payee,
            cents=random.between(51, OPENING_BALANCE),
            route=random.pick(_ROUTES),
            at_ms=start_ms + random.below(200),
            failures=random.pick(((), (), ("paid",))),
            pause_ms=random.pick((0, 200)),
        )
        for number, (payer, payee) in enumerate(shuffled(random, pairs * 2))
    ]
    return Plan(name=name, shape="transfers", orders=tuple(orders), call_seconds=random.pick((None, None, 0.3)))

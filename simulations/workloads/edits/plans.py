"""Generates an order's handler as data, in two versions: before and after one edit. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeAlias

import msgspec
from msgspec.structs import replace

if TYPE_CHECKING:
    from simulations.world.prng import Prng

BOUND_SPELLINGS: Final = ("lambda", "partial", "method")
"""The invoice reaches the step's function without being an argument of the step."""
SPELLINGS: Final = ("argument", *BOUND_SPELLINGS, "once", "once-method", "call")
_OPEN_SHAPES: Final = ("dataclass", "struct", "model")
SHAPES: Final = (*_OPEN_SHAPES, "excluded", "secret", "private")
"""The class of an invoice. The last three are pydantic models whose ``model_dump`` hides the payee."""
_CLOCK_STAMPS: Final = ("datetime", "seconds", "date")

ROUTINE_EDITS: Final = ("none", "field", "add-lookup", "move-lookup", "patch-add", "patch-amount")
"""These need no operator. Rolling ``add-lookup`` back removes a harmless step."""
DATA_EDITS: Final = ("swap", "swap-ids", "amount", "payee", "skip-paid")
"""The code is the same, but it reads other invoices. The turn may stop."""
EDITS: Final = (*ROUTINE_EDITS, *DATA_EDITS, "unguarded-commit")
DELEGATE: Final = "delegate"
"""A payment moves from a step to a call of another agent, or back."""


class Pay(msgspec.Struct, frozen=True):
    """A side effect. No other payment has the same payee."""

    payee: str
    spelling: str
    shape: str
    stamp: str = ""
    """A value in the function's closure that differs in each run: a clock reading or today's date."""
    cents: int = 100

    @property
    def arguments(self) -> str:
        """Describes the request as far as its arguments show it."""
        if self.spelling == "call":
            return f"a call for {self.cents} to {self.payee}"
        if self.spelling != "argument":
            return "a payment"
        return f"a payment of {self.cents} to {self.payee if self.shape in _OPEN_SHAPES else 'somebody'}"


class Lookup(msgspec.Struct, frozen=True):
    """A harmless step."""

    topic: str
    option: str
    """``repeatable`` or ``idempotent``."""


class Wait(msgspec.Struct, frozen=True):
    """A question, or a sleep if there is none."""

    question: str = ""


class Commit(msgspec.Struct, frozen=True):
    """``ctx.commit()``. A handler has at most one."""


class Gather(msgspec.Struct, frozen=True):
    """Runs each action in a task of its own."""

    actions: tuple[Action, ...]


class Patched(msgspec.Struct, frozen=True):
    """``if ctx.patched(...): ... else: ...``."""

    new: tuple[Pay, ...]
    old: Pay


Action: TypeAlias = Pay | Lookup | Wait | Commit | Gather | Patched


class Plan(msgspec.Struct, frozen=True):
    """The handler of one order."""

    edit: str
    versions: tuple[tuple[Action, ...], tuple[Action, ...]]
    """The actions of release 0 and of release 1."""
    asks_at_top: bool
    """Release 1 also calls ``ctx.patched`` in its first line."""
    quoted_payment: Pay | None = None
    """A step of the new branch that later questions mention, so that each release asks in its own words."""


def generate_plan(random: Prng, order: str) -> Plan:
    """Generate a handler with two to five payments."""
    edit = random.pick(EDITS)
    payments = _generate_payments(random, order, edit)
    actions: list[Action] = []
    remaining = list(payments)
    while remaining:
        if len(remaining) > 1 and edit != "swap-ids" and random.chance(1, 4):
            actions.append(Gather((remaining.pop(0), remaining.pop(0))))
        else:
            actions.append(remaining.pop(0))
        if not remaining or random.chance(1, 2):
            actions.append(Wait(random.pick(("", f"{order}: continue after {len(actions)}?"))))
    if random.chance(1, 3):
        _insert(random, actions, _generate_lookup(random, "rates"))
    asks_at_top = edit.startswith("patch") and bool(random.chance(1, 3))
    # A commit discards the records before it, so nothing could tell that a payment has moved across it.
    if edit == "unguarded-commit" or asks_at_top or (not edit.startswith("swap") and random.chance(1, 3)):
        actions.insert(random.between(1, len(actions) - 1), Commit())

    if edit == "none":
        edit = random.pick((edit, DELEGATE, DELEGATE))
    replacements = _edit_payments(random, edit, payments)
    edited = [_substitute(action, replacements) for action in actions]
    lookup = _generate_lookup(random, "stock")
    if edit in {"add-lookup", "move-lookup"}:
        _insert(random, edited, lookup)
    if edit == "move-lookup":
        _insert(random, actions, lookup)
    quoted = _quoted_payment(edited)
    ending = () if quoted is None else (Wait(f"{order}: pay the rest?"), Pay(f"{order}/rest", "argument", "struct"))
    return Plan(edit, ((*actions, *ending), (*edited, *ending)), asks_at_top, quoted)


def _quoted_payment(actions: list[Action]) -> Pay | None:
    if Commit() in actions:
        return None  # a handler that restarts after its commit no longer has the receipt
    payments = (action.new[0] for action in actions if isinstance(action, Patched))
    # The old code would stop at an omitted call, and never come to the question.
    return next((payment for payment in payments if payment.spelling != "call"), None)


def _generate_payments(random: Prng, order: str, edit: str) -> list[Pay]:
    payees = [f"{order}/{name}" for name in "abcd"[: random.between(2, 4)]]
    if edit == "swap-ids":
        return [Pay(payee, "by-id", "dataclass") for payee in payees]
    payments: list[Pay] = []
    for payee in payees:
        if payments and random.chance(2, 3):
            # Calls that look alike, as in a loop, are the ones that can be confused.
            payments.append(replace(payments[-1], payee=payee))
            continue
        payment = Pay(payee, random.pick(SPELLINGS), random.pick(SHAPES))
        if payment.spelling in BOUND_SPELLINGS and random.chance(1, 2):
            payment = replace(payment, stamp=random.pick(_CLOCK_STAMPS))
        payments.append(payment)
    return payments


def _generate_lookup(random: Prng, topic: str) -> Lookup:
    return Lookup(topic, random.pick(("repeatable", "idempotent")))


def _insert(random: Prng, actions: list[Action], action: Action) -> None:
    actions.insert(random.below(len(actions)), action)


def _edit_payments(random: Prng, edit: str, payments: list[Pay]) -> dict[Action, Action]:
    """Return what release 1 does in place of some payments."""
    chosen = random.pick(payments)
    match edit:
        case "swap" | "swap-ids":
            other = random.pick([payment for payment in payments if payment is not chosen])
            return {chosen: other, other: chosen}
        case "amount":
            return {chosen: replace(chosen, cents=250)}
        case "payee":
            return {chosen: replace(chosen, payee=f"{chosen.payee}-heir")}
        case "delegate":
            return {chosen: replace(chosen, spelling="argument" if chosen.spelling == "call" else "call")}
        case "patch-add":
            return {chosen: Patched((replace(chosen, payee=f"{chosen.payee}-fee"), chosen), chosen)}
        case "patch-amount":
            return {chosen: Patched((replace(chosen, cents=250),), chosen)}
        case _:
            return {}


def _substitute(action: Action, replacements: dict[Action, Action]) -> Action:
    if isinstance(action, Gather):
        return Gather(tuple(_substitute(inner, replacements) for inner in action.actions))
    return replacements.get(action, action)

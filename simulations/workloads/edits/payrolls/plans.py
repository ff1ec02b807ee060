"""Generates a payroll as data: how its payments are written, where it waits, and how its releases differ. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal

import msgspec

if TYPE_CHECKING:
    from simulations.world.prng import Prng


class Spelling(msgspec.Struct, frozen=True):
    """What the runtime can see of a payment. `simulations.workloads.edits.payrolls.spellings` has the code."""

    payee: Literal["argument", "intent", "bound"]
    """Where the payee is. ``bound`` is a comparable value in ``self`` or a closure."""
    extra: Literal["", "clock", "client", "noise"] = ""
    """A bound value that differs in each run. ``noise`` is a random string, such as a rotated key."""


SPELLINGS: Final = {
    "argument": Spelling("argument"),
    "intent": Spelling("intent"),
    "refuse": Spelling("intent"),
    "rotated-key": Spelling("argument", "noise"),
    "card": Spelling("bound"),
    "closure": Spelling("bound"),
    "closure-clock": Spelling("bound", "clock"),
    "closure-client": Spelling("bound", "client"),
    "closure-noise": Spelling("bound", "noise"),
    "xml": Spelling("bound"),
    "xml-once": Spelling("bound"),
    "address": Spelling("bound"),
    "request": Spelling("intent"),
    "iterator": Spelling("intent"),
}
LIST_EDITS: Final = ("swap", "drop")
"""Release 1 swaps the first two payees, or lacks the first. The list is in the code, or is read from outside."""
UNRELATED_EDIT: Final = "unrelated"
"""Release 1 changes a function that only shares its module with the step."""
ARGUMENT_EDITS: Final = ("reword-step", "argument-field")
WORKFLOW_EDITS: Final = (*ARGUMENT_EDITS, "reword-question", "add-key", "message-field", "patch")
"""Ordinary edits of a workflow's code. Releases alternate, so whatever is added is also removed."""


class Plan(msgspec.Struct, frozen=True):
    """A loop that pays each payee with the same step."""

    kind: Literal["clerk", "payroll"]
    """An agent, or a workflow."""
    spelling: str
    edit: str
    changes_code: bool
    waits: tuple[str, ...]
    """What follows each payment: ``question``, ``sleep``, ``receive``, a ``failure`` that happens once, or nothing."""
    patch_at: int
    """With the edit ``patch``: the payment before which release 1 pays a fee."""

    def payees(self, release: int) -> list[str]:
        """Return the payees in the order in which a release pays them."""
        first, second, *rest = ["a", "b", "c", "d"][: len(self.waits)]
        if release and self.edit == "swap":
            return [second, first, *rest]
        if release and self.edit == "drop":
            return [second, *rest]
        return [first, second, *rest]

    def arguments(self, payee: str, release: int) -> str:
        """Describe the arguments of a payment's step, or its ``intent=``. Bound values have rules of their own."""
        spelling = SPELLINGS[self.spelling]
        if spelling.payee not in {"argument", "intent"}:
            return "somebody"
        is_edited = release and self.edit in ARGUMENT_EDITS and self.spelling != "intent"
        return f"{payee}, edited" if is_edited else payee

    @property
    def accepts_other_arguments(self) -> bool:
        """Whether row 4 of the rule applies after a change of release."""
        is_deployed_workflow = self.kind == "payroll" and self.changes_code
        return is_deployed_workflow and SPELLINGS[self.spelling].payee == "argument"


_LOOKS_REWORDED: Final = Plan(
    kind="payroll", spelling="argument", edit="swap", changes_code=True, waits=("question", "question"), patch_at=0
)
"""After a deploy during the first question, the second payee's step takes the first one's record. Only row 5 notices.
A random plan is too seldom of this kind."""


def generate_plan(random: Prng) -> Plan:
    """Generate a payroll for which the rule promises each payee's own receipt."""
    while True:
        plan = _any_plan(random)
        if plan.edit == "none" and not plan.changes_code:
            if plan.spelling == "closure":
                return msgspec.structs.replace(plan, edit=UNRELATED_EDIT)
            if plan.spelling in {"iterator", "address", "request"}:
                return _LOOKS_REWORDED
        if _is_decidable(plan):
            return plan


def _any_plan(random: Prng) -> Plan:
    is_ordinary_edit = bool(random.chance(2, 5))
    edit = random.pick(WORKFLOW_EDITS if is_ordinary_edit else ("none", "swap", *LIST_EDITS))
    spellings = ("argument", "argument", "argument", "intent", "refuse") if is_ordinary_edit else tuple(SPELLINGS)
    is_workflow = is_ordinary_edit or bool(random.chance(1, 2))
    real_waits = ("question", "sleep", "receive") if is_workflow else ("question", "sleep")
    waits = [random.pick(("", "", "failure", *real_waits)) for _ in range(random.between(1, 3))]
    if edit == "message-field":
        waits[0] = "receive"
    return Plan(
        kind="payroll" if is_workflow else "clerk",
        spelling=random.pick(spellings),
        edit=edit,
        # The classes of a workflow's messages differ between the releases, but only this decides its code version.
        changes_code=is_ordinary_edit or bool(random.chance(1, 3)),
        waits=(*waits, "question" if edit == "reword-question" else random.pick(real_waits)),
        patch_at=random.below(len(waits) + 1),
    )


def _is_decidable(plan: Plan) -> bool:
    """Exclude a changed list that shows the runtime the same facts as a program that must continue."""
    # No later call claims the record of a dropped payee, so nothing exposes a wrong guess.
    return not (plan.edit == "drop" and plan.accepts_other_arguments)

"""The one rule that decides which record a replayed call gets. No I/O.

No rule can tell a rotated key from the next payee when both sit in a closure. So users say whom they pay in an
argument, and in a workflow in ``intent=``. For other programs `judge` weighs the evidence, and where that runs out it
prefers a stop to a wrong receipt.

The rows are those of the table in ``docs/reference/lower-levels.md``. Row 7 concerns calls without a record in their
own turn, so `participant.agents.replay.before_commit` applies it before a call gets here.

`participant.agents.steps.evidence` gathers the evidence for steps, questions, tools and nested runs, and
`participant.runtime.execution.edits.edited_calls` for calls to other agents.
``tests/integration/in_process/replay/replay_scenarios`` has examples of each row.
"""

from __future__ import annotations

from enum import Enum, auto

import msgspec

from participant.agents.steps.identity import Identity, Match, compare, compare_values


class Difference(Enum):
    """The most significant way in which a call differs from a record."""

    NONE = auto()
    VARIABLES = auto()
    """A clock reading, or an object that cannot be compared."""
    BOUND_VALUES = auto()
    ARGUMENTS = auto()


class Verdict(Enum):
    """The values are the numbers of the rows. With 1 to 4, the call takes the record."""

    NEW = 0
    EQUAL = 1
    SIMILAR = 2
    INCIDENTAL = 3
    EDITED = 4
    CONTESTED = 5
    DIVERGED = 6


class Evidence(msgspec.Struct, kw_only=True):
    """What is known of a call and its nearest record: an equal one, or else the next one of its name."""

    difference: Difference | None = None
    """None: no record is left."""
    fits_taken_record: bool = False
    """It fits a record better than the call that took it (`participant.agents.steps.rivals`)."""
    keeps_order: bool = False
    """The run has not skipped the record, and no later one fits better."""
    has_arguments: bool = False
    compares_objects: bool = False
    is_unchanged: bool = False
    """The code, the state and the replies are the same as when the record was made."""
    follows_deploy: bool = False
    is_finished: bool = False
    is_between_same_waits: bool = False
    """Only a workflow's call can be."""
    is_declared: bool = False
    """The call has ``intent=`` or ``diverged=``."""


def judge(evidence: Evidence) -> Verdict:
    """Apply the rule."""
    # Row 5 comes first. The call may have happened already, so it must neither run nor take a second record.
    if evidence.fits_taken_record:
        return Verdict.CONTESTED
    match evidence.difference:
        case None:
            return Verdict.NEW
        case Difference.NONE:  # row 1
            return Verdict.EQUAL
        case Difference.VARIABLES:  # row 2
            return Verdict.SIMILAR
        case Difference.BOUND_VALUES if evidence.keeps_order and is_incidental(evidence):  # row 3
            return Verdict.INCIDENTAL
        case Difference.ARGUMENTS if evidence.keeps_order and is_edit(evidence):  # row 4
            return Verdict.EDITED
        case _:  # row 6
            return Verdict.DIVERGED


def is_incidental(evidence: Evidence) -> bool:
    """Whether another ``self`` or closure is taken for a rotated key or a temporary folder."""
    if evidence.compares_objects:
        return False
    # Without arguments, only the bound values can say whom it pays.
    return evidence.has_arguments and evidence.is_unchanged


def is_edit(evidence: Evidence) -> bool:
    """Whether other arguments are taken for a rewording. A workflow replays its whole past after each deploy."""
    if evidence.is_declared or not evidence.follows_deploy:
        return False
    # An unfinished step may have happened with the old arguments, and would be tried again with the new ones.
    return evidence.is_finished and evidence.is_between_same_waits


def difference_of(recorded: Identity, call: Identity) -> Difference:
    """Compare a call with a record of the same name."""
    match = compare(recorded, call)
    if match is Match.EQUAL and not call.has_unknowns:
        return Difference.NONE
    if match is not Match.DIFFERENT:
        return Difference.VARIABLES
    if compare_values(recorded.arguments, call.arguments) is Match.DIFFERENT:
        return Difference.ARGUMENTS
    return Difference.BOUND_VALUES if recorded.object_arguments == call.object_arguments else Difference.ARGUMENTS

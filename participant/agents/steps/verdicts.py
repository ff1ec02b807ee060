"""The one rule that decides which record a replayed call gets. No I/O.

=  ============================================================  ================================================
   a replayed call                                               result
=  ============================================================  ================================================
1  equals a record                                               It takes that record, in any order.
2  differs only in a fresh value, or in an object that cannot    It takes the next such record.
   be compared
4  has other arguments, in a workflow, after a deploy            It keeps its finished record, unless it has
                                                                 ``intent=`` or ``diverged=``.
5  may be the real owner of a record that another call has got   The turn stops.
6  differs in any other way                                      It has diverged.
=  ============================================================  ================================================

Row 4 serves only accepted code, the turns of earlier releases, and the requests of adapters. Row 3 exists only for
adopted turns (`participant.legacy.adoption`). Row 7 concerns calls without a record in their own turn
(`participant.agents.replay.before_commit`).

`participant.agents.steps.evidence` gathers the evidence for steps, questions, tools and nested runs, and
`participant.legacy.edits.edited_calls` for calls to other agents.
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
    """The values are the numbers of the rows. With 1, 2 and 4, the call takes the record."""

    NEW = 0
    EQUAL = 1
    SIMILAR = 2
    EDITED = 4
    CONTESTED = 5
    DIVERGED = 6


class Evidence(msgspec.Struct, kw_only=True):
    """What is known of a call and its nearest record: an equal one, or else the next one of its name."""

    difference: Difference | None = None
    """None: no record is left."""
    fits_taken_record: bool = False
    """It equals a record that another call has taken, or cannot be told from that call."""
    is_unambiguous: bool = False
    """The run has not skipped the record, and no other one with its name lies between the same waits."""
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
        case Difference.ARGUMENTS if evidence.is_unambiguous and is_edit(evidence):  # row 4
            return Verdict.EDITED
        case _:  # row 6
            return Verdict.DIVERGED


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

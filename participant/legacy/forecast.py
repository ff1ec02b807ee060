"""Tells ``cleancut check`` which steps of an earlier release may stop turns after the upgrade. No I/O.

The check calls no step, and replays only open turns. But the effect ledger shows how the steps of finished turns were
declared, and which of them have raised. The new code may have changed either, so these findings are warnings.
"""

from __future__ import annotations

from typing import Final

from participant.agents.replay.history import Standing, Traits, decode_traits
from participant.agents.steps.identity import decode_identity
from participant.agents.steps.unknown_outcomes import HOW_TO_CATCH
from participant.effects.entries import Entry, Kind, State, plain_name
from protocol import checks

_TOOL: Final = "tool "
"""Begins the names of the steps that `cleancut.once` and the adapters make. Other rules apply to them."""


def forecast(entry: Entry, replayed: Traits | None) -> str:
    """Describe the stop that a recorded step may cause in a new turn, with its remedy. Return "" if there is none.

    Args:
        entry: Its entry in the effect ledger.
        replayed: The traits that the new code has given a step of this name, if an open turn has reached one.
    """
    if entry.kind is not Kind.STEP or not entry.traits:
        return ""
    recorded = decode_traits(entry.traits)
    if replayed is None and _may_be_uncomparable(recorded):
        return checks.UNCOMPARABLE_OBJECT.describe(
            f"step {plain_name(entry.name)} was bound to an object that cannot be compared. Unless that is a lock or "
            "part of a long-lived client, a new turn would stop there. Give the step an intent= or a key="
        )
    if entry.name.startswith(_TOOL):
        return ""
    has_had_all_checks = recorded.standing is not Standing.UNKNOWN or bool(recorded.line)
    declared = replayed or recorded
    if has_had_all_checks or declared.repeatable:
        return ""
    name = plain_name(entry.name)
    # The replay of an open turn reports a caught error itself, since it also sees the step's ``retry=``.
    has_outlived_error = entry.state is State.CLAIMED and entry.closed_after >= 0 and replayed is None
    if has_outlived_error:
        return checks.KNOWN_OUTCOME.describe(
            f"a turn has ended although step {name} had no outcome. If the handler caught its error, a new turn would "
            f"stop there. {HOW_TO_CATCH}"
        )
    if declared.harmless and not entry.key:
        return checks.IDEMPOTENT_EFFECT.describe(
            f"the idempotent step {name} now counts as a side effect, so a turn that fails after it stops its agent. "
            "If it only reads, pass repeatable=True"
        )
    return ""


def _may_be_uncomparable(recorded: Traits) -> bool:
    """Earlier releases did not record which object it was. The replay of an open turn sees that, and warns itself."""
    identity = decode_identity(recorded.identity)
    if identity is None or recorded.standing is not Standing.UNKNOWN or recorded.repeatable:
        return False
    return identity.has_unknowns and not identity.declared

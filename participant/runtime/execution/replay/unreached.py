"""Finds the side effects of earlier runs that this run must reach before it starts a new one."""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING

from participant.agents.steps.comparison import differs_only_in_name, match_of
from participant.agents.steps.identity import Match
from participant.effects.entries import Kind, State, step_around
from protocol import checks
from protocol.errors import ABOUT_PROGRAM

if TYPE_CHECKING:
    from collections.abc import Iterator

    from participant.agents.replay.history import RecordedCall
    from participant.agents.steps.rules import Call
    from participant.runtime.execution.edits.renames import Renames
    from participant.runtime.execution.replay.cancellation import RunCancelling
    from participant.runtime.execution.replay.records import RunRecords
    from participant.runtime.execution.replay.state import RunState

log = logging.getLogger("cleancut.participant.turns")


class UnreachedSteps:
    """Answers for one run. Any new side effect may be one of these steps in another form."""

    def __init__(self, state: RunState, records: RunRecords, renames: Renames, cancelling: RunCancelling) -> None:
        self._state = state
        self._records = records
        self._renames = renames
        self._cancelling = cancelling

    def steps(self, call: Call | None = None, *, after_failures: bool = False) -> Iterator[RecordedCall]:
        """Steps of an earlier run that this run must reach before it makes the new step `call`.

        With `after_failures`, all steps count that a failed attempt has finished.
        """
        return self._records.matcher.unmatched_steps(partial(self._counts, call=call, after_failures=after_failures))

    def _counts(self, record: RecordedCall, *, call: Call | None, after_failures: bool) -> bool:
        records = self._records
        if call is not None and self._renames.is_paired_with_another(record.position, call):
            return False
        if records.is_harmless(record):
            return False
        # After a failed attempt, or with other input, the same code may take another branch. Edited code may not: any
        # of its steps could be an old one through another function.
        has_new_name = call is not None and differs_only_in_name(record, call)
        is_edited = has_new_name or not records.is_current(record.traits)
        is_of_failed_attempt = record.traits.failed_attempts != records.history.failures
        outlasts_failure = after_failures and records.has_succeeded(record.position)
        if is_of_failed_attempt and not outlasts_failure:
            return is_edited or (call is not None and self.is_on_other_branch(record))
        if not records.was_started(record.position):
            return False
        # The input also differs while this run has yet to get a reply. A similar record may then be this very call.
        return is_edited or records.has_same_input(record.traits) or _resembles(record, call)

    def is_on_other_branch(self, record: RecordedCall) -> bool:
        """Under ``strict``, whether a failed attempt has started this unreached side effect for no recorded cause."""
        records = self._records
        if checks.OMITTED_EFFECT not in self._state.context.enabled_checks or self._cancelling.is_requested:
            return False
        if record.traits.failed_attempts == records.history.failures:
            return False
        if records.follows_unseen_error(record.traits):
            return False  # that error is its cause, as for a notice of the failure
        return records.was_started(record.position) and not records.is_harmless(record)

    def steps_before_request(self) -> list[RecordedCall]:
        """Under ``strict``, the steps of an earlier run that this run must reach before a new call to another agent."""
        steps = (*self.steps(), *self._records.matcher.unmatched_steps(self.is_on_other_branch))
        return list({record.position: record for record in steps}.values())

    def has_side_effects(self) -> bool:
        """Whether an earlier run has begun a step, an agent call or a send that this run has not reached."""
        return any(self.steps()) or any(self._records.unreached_requests())

    def are_overtaken_by(self, call: Call) -> bool:
        """Whether this call has no recorded outcome and would overtake unmatched steps."""
        if not self._records.matcher.unmatched or call.position in self._records.earlier.ranks:
            return False
        return any(self.steps(call))

    def warn(self) -> None:
        """After the final commit, warn about steps that an earlier run executed and this run never reached."""
        if not self._records.earlier.ranks:
            return
        journal = self._records.journal
        asked = self._state.calls.asked
        harmless = {
            position
            for position, record in self._records.matcher.unmatched.items()
            if self._records.is_harmless(record)
        }
        finished = {
            position: step.name
            for position, step in journal.items()
            if step.kind == Kind.STEP and step.state == State.DONE and position not in harmless
        }
        finished |= {
            record.position: record.position[1]
            for record in self.steps()
            if record.position in self._records.earlier.ranks
        }
        names = [name for position, name in finished.items() if position not in asked and not step_around(name)]
        returned = self._records.matcher.released_guesses.values()
        unclaimed = (record.position for record in returned if not record.traits.repeatable)
        if not names:
            names = [position[1] for position in unclaimed if position in self._records.earlier.ranks]
        if names:
            log.warning(
                "agent %s: an earlier run of this turn executed %d steps that the last run did not reach, such as %s",
                self._state.context.self_id,
                len(names),
                names[0],
                extra=ABOUT_PROGRAM,
            )


def _resembles(record: RecordedCall, call: Call | None) -> bool:
    if call is None or record.position[1] != call.name or not record.traits.identity:
        return False
    return match_of(record, call) is not Match.DIFFERENT

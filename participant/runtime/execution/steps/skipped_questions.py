"""Finds the questions that an earlier run of a turn has asked, and that its last run has not reached. No I/O.

Such a question is *skipped*, whether it is open, answered or expired. An edit or another branch may be the cause.

A question inside a step is skipped if the step's function has returned without it, or if the step is unreached itself.
It is not skipped if the step's recorded result was used, since that result accounts for the answer.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from participant.agents.replay.history import decode_page
from participant.agents.steps.nested import top_of
from participant.agents.steps.rules import PLAIN
from participant.effects.entries import Entry, Kind, State, shown_arguments, step_around
from participant.runtime.execution.replay.run import HandlerRun, existing_run, run_of
from protocol.epochs.journal import REPLAY_HISTORY, FinishedStep, Position
from protocol.history.records import SKIPPED, Step, step_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost


class TurnRecords:
    """What the journal and the effect ledger have of one turn's earlier runs."""

    def __init__(
        self, host: AgentHost, turn_id: bytes, journal: Mapping[Position, FinishedStep], entries: Sequence[Entry]
    ) -> None:
        self._host = host
        self._turn_id = turn_id
        self.journal = journal
        # Of several wordings of a question, the one that is not withdrawn comes last, and so counts.
        in_order = sorted(entries, key=lambda entry: entry.state is not State.WITHDRAWN)
        self.entries = {(entry.kind.value, entry.name, entry.ordinal, entry.key): entry for entry in in_order}

    def positions(self) -> list[Position]:
        """Return the positions of all recorded calls. A question without an outcome may be only in a replay history."""
        pages = [record.result for position, record in self.journal.items() if position[0] == REPLAY_HISTORY]
        positions = dict.fromkeys((*self.journal, *self.entries))
        with suppress(msgspec.DecodeError):  # the run that reads this history logs the warning
            positions.update((call.position, None) for page in pages for call in decode_page(page).calls)
        return list(positions)

    def id_at(self, position: Position) -> str:
        """Return the id of the step or question at a position."""
        if position in self.entries:
            return self.entries[position].token
        assert self._host.steps is not None, "only a host with an effect ledger has records"
        return self._host.steps.token_of(self._host.lineage, self._turn_id, position, 0)

    def skipped(self, context: Context | None) -> dict[Position, Step]:
        """Return the history records of the questions that a handler or a step's function has skipped."""
        run = None if context is None else existing_run(context)
        if run is not None and run.sequencer.history is not None:
            unreached = self._with_nested(_unmatched(run))
            known = run.top.history.failed_calls
        else:
            within = "" if context is None else context.within
            own = (position for position in self.positions() if step_around(position[1]) == within)
            unreached = self._with_nested(own)
            known = {}
        # A step inside the handler may have returned in an earlier run, which `note_skipped_inside` has recorded.
        records = {position: step for position, step in known.items() if step.state == SKIPPED}
        for position in unreached:
            if position[0] == Kind.QUESTION:
                records[position] = self._describe(position, known.get(position))
        return records

    def _with_nested(self, unreached: Iterable[Position]) -> list[Position]:
        """Add the calls inside these, at any depth."""
        found = list(unreached)
        if not any(position[0] == Kind.STEP for position in found):
            return found
        inside: dict[str, list[Position]] = {}
        for position in self.positions():
            inside.setdefault(step_around(position[1]), []).append(position)
        for position in found:  # the list grows while it is visited
            if position[0] == Kind.STEP:
                found += inside.pop(self.id_at(position), ())
        return found

    def _describe(self, position: Position, abandoned: Step | None) -> Step:
        entry = self.entries.get(position)
        step = abandoned or Step(Kind.QUESTION.value, position[1], position[2], SKIPPED, 0, 0, "", b"", "")
        if position in self.journal:
            step = step_of(self.journal[position], {})
        elif entry is not None:
            step = Step(step.kind, step.name, step.ordinal, SKIPPED, entry.claimed_at, 0, entry.shown, entry.result, "")
        elif (listed := self._host.questions.get(self.id_at(position))) is not None:
            step = msgspec.structs.replace(step, arguments=shown_arguments(PLAIN.decode(listed.question)))
        return msgspec.structs.replace(step, state=SKIPPED, reason="", course=None)


def _unmatched(run: HandlerRun) -> list[Position]:
    return [position for position in run.records.matcher.unmatched if position not in run.calls.asked]


def note_skipped_inside(context: Context) -> None:
    """Record what a step's function has skipped, now that it has returned. No later run calls it again."""
    top = run_of(top_of(context))
    if top.is_closed or top.sequencer.history is None:
        return
    host = context.host
    records = TurnRecords(host, context.turn_id, host.journals.get(context.turn_id, {}), top.nested.entries)
    for position, step in records.skipped(context).items():
        if top.history.failed_calls.get(position) is not step:
            top.history.record_failure(position, step)

"""Tracks which steps of a turn have run nested steps. The handler's run and the runs of its steps share this."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.replay.earlier import begun_in, decode_pages
from participant.effects.entries import Kind, plain_name, step_around
from protocol.calls import CALL

if TYPE_CHECKING:
    from collections.abc import Iterable

    from participant.agents.context import Context
    from participant.agents.steps.nested import EarlierNestedCalls
    from participant.effects.entries import Entry
    from protocol.epochs.journal import FinishedStep, Position


class NestedRecords:
    """The records of one turn's nested steps, at any depth."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._host = context.host
        self.parent_ids: set[str] = set()
        """The ids of the steps that ran nested steps before ("" is the handler). Others skip the journal search."""
        self.entries: list[Entry] = []
        """The ledger entries of earlier runs' nested steps, which may never reach the journal."""
        self.undone_callers: set[str] = set()
        """The steps that contain, at any depth, a request that a rollback has erased from the journal."""
        self._summary: EarlierNestedCalls | None = None

    def load(self, journal: dict[Position, FinishedStep], entries: list[Entry]) -> None:
        """Index the records that earlier runs of the turn have left."""
        self.parent_ids = {step_around(position[1]) for position in journal}
        self.parent_ids.update(step_around(entry.name) for entry in entries)
        self.entries = [entry for entry in entries if step_around(entry.name) and entry.kind is not Kind.REPLAY_HISTORY]
        self.undone_callers = _undone_callers(journal, entries)

    def summary_for(self, step_id: str) -> EarlierNestedCalls:
        """Summarize the earlier nested calls. All interrupted steps share one summary, until they have run again."""
        if self._summary is None or step_id not in self._summary.holds_for:
            self._summary = begun_in(self._host.journals.get(self._context.turn_id, {}).values(), self.entries)
            self._summary.holds_for = {*self.parent_ids}
        return self._summary

    def has_effects_inside(self, step_id: str) -> bool:
        """Whether a step may have made nested steps, questions or calls."""
        if step_id in self.parent_ids:
            return True
        journal = self._host.journals.get(self._context.turn_id, {})
        return any(entry.kind == CALL and entry.shown == step_id for entry in journal.values())

    def step_ended(self, step_id: str) -> None:
        """Record that a step's function has ended after running nested steps."""
        self.parent_ids.add(step_id)
        if self._summary is not None:
            self._summary.holds_for.discard(step_id)

    def begun_inside(self, token: str, claimed: Iterable[Entry] = ()) -> list[str]:
        """Return the names of the nested steps that a step started earlier. `claimed` adds open ledger entries."""
        journal = self._host.journals.get(self._context.turn_id, {})
        known: list[FinishedStep | Entry] = [*journal.values(), *self.entries, *claimed]
        steps = (record.name for record in known if record.kind == Kind.STEP)
        return sorted({plain_name(name) for name in steps if step_around(name) == token})

    def inside_any_step(self) -> set[str]:
        """Return the names of the recorded steps and questions that are nested in other steps. Thread-safe."""
        journal = self._host.journals.get(self._context.turn_id, {})
        known: list[FinishedStep | Entry] = [*journal.values(), *self.entries]
        names = (record.name for record in known if record.kind in {Kind.STEP, Kind.QUESTION})
        return {plain_name(name) for name in names if step_around(name)}


def _undone_callers(journal: dict[Position, FinishedStep], entries: list[Entry]) -> set[str]:
    sent = {entry.key for entry in journal.values() if entry.kind == CALL}
    parent_of = {entry.token: step_around(entry.name) for entry in entries}
    callers: set[str] = set()
    for entry in entries:
        step_id = parent_of[entry.token]
        if entry.kind is not Kind.REPLAY_HISTORY or not step_id:
            continue
        requests = {request_id for page in decode_pages([entry.result]) for request_id, _ in page.requests}
        if requests <= sent:
            continue
        while step_id and step_id not in callers:
            callers.add(step_id)
            step_id = parent_of.get(step_id, "")
    return callers

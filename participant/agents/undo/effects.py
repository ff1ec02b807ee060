"""Decides which later turns reuse the results of steps whose turns a user has undone. No I/O.

A *task* is all the turns that one input causes. An undo reverts state, but not a payment. So the steps of each undone
task are kept, and offered to its *heirs*:

* that task itself, if one of its timers fires again;
* the tasks that replace it. If N tasks from one sender were undone, these are the sender's next N;
* another attempt at the same chat message, after an heir has failed and left nothing that a user could undo.

Each result is given once. It then belongs to the record of the turn that took it, which may be undone in its turn.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from participant.agents.steps.failed_steps import round_of
from participant.agents.steps.interrupted import resumable_tools
from participant.agents.steps.other_turns import has_equal_arguments, has_equal_values, is_same_effect
from participant.agents.steps.owners import is_another
from participant.effects.entries import UNKNOWN_ARGUMENTS, Kind, State, plain_name, same_objects, took_effect
from protocol.calls import chat_message_id
from protocol.epochs.journal import GIVEN, REPORTS_FAILURE, WROTE, FinishedStep, Position, note_in
from protocol.undo.records import Effect, Record, UndoneTask

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping

    from participant.agents.replay.history import RecordedCall


def effect_of(call: RecordedCall, token: str) -> Effect:
    """A step in the form in which it is compared, without its result."""
    traits = call.traits
    name = plain_name(call.position[1])
    intent = traits.undo_identity or call.intent
    return Effect(
        token,
        name,
        intent,
        traits.owner,
        traits.bound_values_digest,
        traits.objects_digest,
        declared=bool(traits.undo_identity),
        identity=b"" if traits.undo_identity else traits.identity,
    )


def is_effect(call: RecordedCall) -> bool:
    """Whether a call must not be repeated after an undo. A step with a key finds its result without help."""
    kind, _, _, key = call.position
    return kind == Kind.STEP and not (key or call.traits.harmless or call.traits.repeatable)


def effects_of(
    calls: Collection[RecordedCall],
    journal: Mapping[Position, FinishedStep],
    unended: Mapping[Position, bool],
    token_at: Callable[[Position, int], str],
    bytes_max: int,
) -> list[Effect]:
    """The steps of a turn that have or may have taken effect, with as many results as fit into `bytes_max`.

    `unended` has the calls that raised or were abandoned, each with `Effect.started`.
    """
    only_nested = resumable_tools(call.position[1] for call in calls)
    effects = []
    for call in filter(is_effect, calls):
        end = journal.get(call.position)
        if end is None and call.position not in unended:
            continue
        if end is not None and (not took_effect(end) or REPORTS_FAILURE in end.notes.split("\n")):
            continue
        effect = effect_of(call, token_at(call.position, round_of(journal, call.position)))
        if effect.token in only_nested:
            continue  # its inner steps stand for it
        if end is None:
            effect.started = unended[call.position]
        elif end.state == State.DONE:
            effect.done = True
            effect.files = note_in(end.notes, WROTE)
            effect.inputs = note_in(end.notes, GIVEN)
            if len(end.result) <= bytes_max:
                bytes_max -= len(end.result)
                effect.result = end.result
        effects.append(effect)
    return effects


def is_same(old: Effect, new: Effect) -> bool | None:
    """Whether two steps are equal. None if they have the same intent, but the rest cannot be compared."""
    if old.name != new.name or is_another(old.owner, new.owner):
        return False
    if old.intent != new.intent and not has_equal_arguments(old.identity, new.identity):
        return False
    return is_same_effect(old.identity, new.identity, by_digests=_has_same_digests(old, new))


def _has_same_digests(old: Effect, new: Effect) -> bool | None:
    objects = same_objects(old.objects, new.objects)
    if objects is False:
        return False
    if UNKNOWN_ARGUMENTS in (old.holds, new.holds):
        # Values that cannot be encoded, such as a path, are in the identity. `objects` also covers a lambda's code.
        return True if objects and has_equal_values(old.identity, new.identity) else None
    if old.holds == new.holds:
        return objects
    # What ``intent=`` leaves out may be a random reference, or the amount that the user has just edited.
    return None if new.declared else False


def best_match(offered: Iterable[Effect], new: Effect) -> Effect | None:
    """The oldest equal step, or else the oldest that may be equal. A success counts before a failed attempt."""
    possible = [old for old in offered if is_same(old, new) is not False]
    return min(possible, key=lambda old: (is_same(old, new) is None, not old.done, not old.started), default=None)


class UndoneTasks:
    """The undone tasks of one agent that have results left to give."""

    def __init__(self, tasks: list[UndoneTask]) -> None:
        self.tasks = tasks

    def add(self, records: list[Record], timer_tasks: Collection[str], at: int) -> None:
        """These records, from number `at` on, are undone permanently. Timers of `timer_tasks` will fire again."""
        inputs = [record.handled for record in records if record.handled and record.handled.begins]
        senders = {handled.origin: handled.source for handled in inputs}
        undone_from = Counter(handled.source for handled in inputs)
        for task in self.tasks:
            # A replacement that is undone is itself replaced, even if it has not used the results.
            if task.openings or not senders.keys().isdisjoint(task.heirs):
                task.openings += undone_from[task.sender]
                task.heirs = [heir for heir in task.heirs if heir not in senders or heir in timer_tasks]
        effects: dict[str, list[Effect]] = {}
        for record in records:
            if record.handled and record.effects:
                effects.setdefault(record.handled.origin, []).extend(record.effects)
        for origin, steps in effects.items():
            sender = senders.get(origin, "")
            heirs = [origin] if origin in timer_tasks else []
            if sender or heirs:
                self.tasks.append(UndoneTask(steps, sender, undone_from[sender], heirs, at))

    def task_begins(self, origin: str, sender: str, at: int) -> None:
        """A task reaches the agent with record number `at`."""
        returning = [task for task in self.tasks if origin in task.heirs]
        for task in returning:
            task.openings = 0  # a timer has caused it again, so no other task replaces it
        if returning:
            return
        chat_message = chat_message_id(origin)
        for task in self.tasks:
            if chat_message and chat_message in map(chat_message_id, task.heirs):
                task.heirs = [origin if chat_message_id(heir) == chat_message else heir for heir in task.heirs]
                task.at = at
            elif task.openings and task.sender == sender:
                task.openings -= 1
                task.heirs.append(origin)
                task.at = at

    def offered_to(self, origin: str) -> list[Effect]:
        """The steps whose results the turns of a task may take."""
        return [effect for task in self.tasks if origin in task.heirs for effect in task.effects]

    def take(self, origin: str, effects: Iterable[Effect]) -> None:
        """A turn has ended with these steps. Each success uses up one that was offered to it."""
        for effect in effects:
            taken = best_match(self.offered_to(origin), effect) if effect.done else None
            for task in self.tasks:
                task.effects = [other for other in task.effects if other is not taken]
        self.tasks = [task for task in self.tasks if task.effects]

    def expire(self, first: int, at_work: Collection[str]) -> None:
        """Drop the tasks whose heirs are older than record `first`, and have no timer or message left."""
        self.tasks = [
            task
            for task in self.tasks
            if task.openings or task.at >= first or any(heir in at_work for heir in task.heirs)
        ]

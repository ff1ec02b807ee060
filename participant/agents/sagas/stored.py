"""What a turn stores about the actions of its sagas, and what can be read from that without a run. No I/O.

An action is stored in two parts:
    * Its arguments are in its claim in the effect ledger, or in the record of its request. So they are durable before
      it starts, and are replaced exactly if that claim is released.
    * Its `Action` is in the replay history, which no rollback reverts.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from enum import StrEnum
from typing import TYPE_CHECKING, Final

import msgspec

from participant.agents.replay.history import actions_in
from participant.effects.entries import Entry, Kind, shown_call, step_around
from protocol.calls import CALL
from protocol.control.alerts import one_line
from protocol.epochs.journal import FinishedStep, Position

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost

_NAMED_MAX: Final = 8
_STANDING_MAX: Final = 50
_CALL_CHARS_MAX: Final = 80
"""With these, a dead letter fits into one row of a response."""


class Phase(StrEnum):
    """How far an action has come. The values are stored."""

    OPEN = "open"
    """It may have happened, and its block has not ended."""
    NOT_DONE = "not-done"
    """It has certainly done nothing."""
    KEPT = "kept"
    """Its outermost block has completed."""
    COMPENSATING = "compensating"
    COMPENSATED = "compensated"


class Action(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One step or call of a saga. Only append fields."""

    position: Position
    """Its position in the journal."""
    name: str
    phase: Phase
    arguments: bytes = b""
    """Set once it is being compensated, since its claim may be released or pruned from then on."""
    compensation: tuple[Position, ...] = ()
    """The positions of its compensation. A call that was refused and retried has several."""
    step_ids: tuple[str, ...] = ()
    """Once it is compensated: the ids that scope the steps inside it and inside its compensation."""
    is_unreached: bool = False
    """A run has failed because it ended without coming to this side effect."""

    @property
    def stands(self) -> bool:
        """Whether its block has yet to complete it or to compensate it."""
        return self.phase in {Phase.OPEN, Phase.COMPENSATING}


encode_action: Final = msgspec.msgpack.Encoder().encode
decode_action: Final = msgspec.msgpack.Decoder(Action).decode


def stored_actions(journal: Iterable[FinishedStep]) -> list[Action]:
    """The actions in the journal of a turn or a dead letter, oldest first."""
    return [decode_action(action) for action in actions_in(journal).values()]


def is_compensating(host: AgentHost, turn_id: bytes) -> bool:
    """Whether an open turn has begun a compensation, and has not finished it."""
    run = host.turn.context.run if host.turn is not None and host.turn.context.turn_id == turn_id else None
    history = None if run is None else run.sequencer.history
    actions = actions_in(host.journals.get(turn_id, {}).values()) if history is None else history.actions
    return any(decode_action(action).phase is Phase.COMPENSATING for action in actions.values())


def told_apart(
    actions: Collection[Action], journal: Iterable[FinishedStep], entries: Iterable[Entry] = ()
) -> dict[Position, str]:
    """Name with their arguments the steps that share their name with another action, as ``book_night(2)``.

    After a crash, only the turn's `entries` in the effect ledger have the steps that no replay has reached.
    """
    shown = {(entry.kind.value, entry.name, entry.ordinal, entry.key): entry.shown for entry in entries}
    shown |= {step.position: step.shown for step in journal if step.kind == Kind.STEP}
    counts = Counter(action.name for action in actions)
    return {
        action.position: one_line(shown_call(action.name, shown[action.position]), _CALL_CHARS_MAX)
        for action in actions
        if counts[action.name] > 1 and action.position in shown
    }


def standing_names(journal: Collection[FinishedStep]) -> tuple[str, ...]:
    """Name the actions that stand although their block has not completed, last first."""
    actions = stored_actions(journal)
    calls = told_apart(actions, journal)
    names = [calls.get(action.position, action.name) for action in reversed(actions) if action.stands]
    if len(names) > _STANDING_MAX:
        names[_STANDING_MAX:] = [f"{len(names) - _STANDING_MAX} more"]
    return tuple(names)


def compensated_in(
    host: AgentHost, turn_id: bytes, journal: Collection[FinishedStep], unfinished: Iterable[Position] = ()
) -> set[Position]:
    """`compensated_positions` for a turn that is not running. `unfinished` are its steps without an outcome."""
    steps = host.steps
    if steps is None or not (actions := stored_actions(journal)):
        return set()
    parents = parents_of(journal, unfinished)
    return compensated_positions(actions, parents, lambda step: steps.token_of(host.lineage, turn_id, step, 0))


def compensated_by_any_run(context: Context) -> set[Position]:
    """Return the compensated steps of a running turn and their compensations, whether or not this run has come to them.

    A rollback may have undone a compensation that is a call. So if these steps have calls inside, none is returned.
    """
    host, turn_id = context.host, context.turn_id
    steps = host.steps
    history = None if context.run is None else context.run.sequencer.history
    if steps is None or history is None or not history.actions:
        return set()
    actions = [action for action in map(decode_action, history.actions.values()) if action.position[0] != CALL]
    entries = steps.histories.earlier(host, turn_id) or ()
    claimed = [(entry.kind.value, entry.name, entry.ordinal, entry.key) for entry in entries]
    parents = parents_of(host.journals.get(turn_id, {}).values(), claimed)
    positions = compensated_positions(actions, parents, lambda step: steps.token_of(host.lineage, turn_id, step, 0))
    return set() if any(position[0] == CALL for position in positions) else positions


def compensated_positions(
    actions: Iterable[Action], parents: Mapping[Position, str], id_of: Callable[[Position], str]
) -> set[Position]:
    """Return the compensated actions and their compensations, with all that is nested in either.

    Args:
        actions: The actions of a turn.
        parents: See `parents_of`.
        id_of: Derives the id of a nested step.
    """
    compensated = [action for action in actions if action.phase is Phase.COMPENSATED]
    own = {position for action in compensated for position in (action.position, *action.compensation)}
    step_ids = [step_id for action in compensated for step_id in action.step_ids]
    return own | nested_in(step_ids, parents, id_of)


def parents_of(journal: Iterable[FinishedStep], unfinished: Iterable[Position] = ()) -> dict[Position, str]:
    """Map the nested steps and calls of a turn to the id of their enclosing step."""
    parents = {position: step_around(position[1]) for position in unfinished}
    for entry in journal:
        parents[entry.position] = entry.shown if entry.kind == CALL else step_around(entry.name)
    return {position: parent for position, parent in parents.items() if parent}


def nested_in(
    step_ids: Collection[str], parents: Mapping[Position, str], id_of: Callable[[Position], str]
) -> set[Position]:
    """Return all that is inside these steps, at any depth."""
    children: defaultdict[str, list[Position]] = defaultdict(list)
    for position, parent in parents.items():
        children[parent].append(position)
    nested: set[Position] = set()
    waiting = list(step_ids)
    while waiting:
        inside = children.pop(waiting.pop(), ())
        nested.update(inside)
        waiting += (id_of(position) for position in inside if position[0] == Kind.STEP)
    return nested


def listed(names: list[str]) -> str:
    """For example ``pay, place_order``."""
    more = f" and {len(names) - _NAMED_MAX} more" if len(names) > _NAMED_MAX else ""
    return ", ".join(names[:_NAMED_MAX]) + more

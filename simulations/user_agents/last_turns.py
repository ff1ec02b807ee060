"""Selects and formats the last turns of a failed run, for its message and its picture."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from coordinator.cli.display.output import plural, safe
from coordinator.cli.display.turns import details, headline
from participant.agents.persistence.history import make_readable
from protocol.history.records import Turn
from protocol.offline.history import shown_turn
from simulations.commands.pictures.scene import ShownTurn, Stretch
from simulations.faults.chosen import STEP_POINTS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from protocol.history.records import Lineage
    from simulations.user_agents.turn_recorder import SeenTurn, TurnRecorder
    from simulations.user_agents.work import OpenTurn, WorkLog
    from simulations.world.probes import StepEvent

TURNS_MAX: Final = 20
TRACED_TURNS_MAX: Final = 500
"""For the single run that SIM_SEED or SIM_REPLAY selects."""
_LATER_MAX: Final = 3
"""Turns with side effects after the cut. An invariant may also read a fake or a sink, which is ahead of the epoch."""
_FAULTS_MAX: Final = 12
_DETAILS_MAX: Final = 8
_INDENT: Final = " " * 21


def last_turns(recorder: TurnRecorder, work: WorkLog, limit: int = TURNS_MAX) -> Stretch:
    """Return the last `limit` turns before the breach, and lines that list them in order with the faults."""
    turns = recorder.seen()
    epoch = recorder.broken_epoch
    before = [turn for turn in turns if not epoch or turn.record.after < epoch]
    after_cut = [turn for turn in turns if epoch and turn.record.after >= epoch]
    later = [turn for turn in after_cut if turn.record.steps or turn.record.outputs][-_LATER_MAX:]
    chosen = sorted([*before[-limit:], *later], key=lambda turn: turn.record.number)
    unfinished = list(work.open.values())[-_LATER_MAX:]
    if not chosen and not unfinished:
        return Stretch([], [])

    lineage = recorder.lineage()
    shown = []
    entries: list[tuple[int, list[str]]] = []
    for number, turn in enumerate(chosen, 1):
        head, *rest = _describe(turn, lineage)
        head += f"  (not in epoch {epoch})" if turn in later else ""
        shown.append(ShownTurn(turn.participant, turn.at, number, turn.record.message.type, head))
        entries.append((turn.at, [f"{_ms(turn.at)} {number:>3}  {head}", *(_INDENT + line for line in rest)]))
    for open_turn in unfinished:
        entries += _unfinished(open_turn, work.cluster.probes.steps, lineage)
    faults = work.faults[-_FAULTS_MAX:]
    entries += [(fault.began, [f"{_ms(fault.began)}      FAULT {fault.label}"]) for fault in faults]
    entries.sort(key=lambda entry: entry[0])

    count = (
        f"the last {limit} of {len(before):,} turns" if len(before) > limit else f"the {plural(len(before), 'turn')}"
    )
    title = f"{count} before {f'the cut of epoch {epoch}' if epoch else 'the failure'}"
    if len(work.faults) > len(faults):
        title += f", with the last {len(faults)} faults"
    lines = [f"{title}:", *(line for _, lines in entries for line in lines)]
    return Stretch(shown, [safe(line, scripts=True) for line in lines])


def _describe(turn: SeenTurn, lineage: Lineage) -> list[str]:
    """Return a turn's headline, and a line for each thing that it did, as ``cleancut task show`` words them."""
    record = msgspec.structs.replace(turn.record, steps=[*map(msgspec.structs.replace, turn.record.steps)])
    make_readable(record)  # in place, hence the copy
    document = msgspec.to_builtins(shown_turn(record, lineage))
    actions = [line for line, _ in details(document)]
    if len(actions) > _DETAILS_MAX:
        actions[: -_DETAILS_MAX + 1] = [f"left out: {len(actions) - _DETAILS_MAX + 1} earlier actions"]
    changes = [f"changed {change}" for change in turn.changes]
    return [f"{record.message.target} on {turn.participant}: {headline(document)}", *changes, *actions]


def _unfinished(turn: OpenTurn, steps: Sequence[StepEvent], lineage: Lineage) -> list[tuple[int, list[str]]]:
    """List a turn that has not ended, and each call of its steps. They show a payment that a crash has repeated."""
    agent = turn.message.target
    record = Turn(0, 0, lineage.newest, 0, turn.message, "began, and has not ended", "", 1)
    events = [
        (turn.began, f"{agent} on {turn.participant}: {headline(msgspec.to_builtins(shown_turn(record, lineage)))}")
    ]
    calls = [step for step in steps if step.agent == agent and step.at >= turn.began and step.point == STEP_POINTS[0]]
    events += [(call.at, f"{agent} on {call.participant}: step {call.name} starts") for call in calls[-_DETAILS_MAX:]]
    return [(at, [f"{_ms(at)}      {text}"]) for at, text in events]


def _ms(at: int) -> str:
    return f"{at / 1e6:>10,.1f} ms"

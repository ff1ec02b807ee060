"""The turns of one future of a moment, in the words of ``cleancut task show``.

They are noted from outside. To turn the cluster's history on would make another run of the same seed.
"""

from __future__ import annotations

from html import escape
from itertools import filterfalse
from textwrap import wrap
from typing import TYPE_CHECKING, Any, Final

import msgspec

from coordinator.cli.commands.agents.task import tree_lines
from coordinator.cli.display.output import plural, safe
from participant.agents.failures.policies import DeadLettered, Stopped
from participant.agents.hosting.turn import Turn
from participant.agents.messaging.message_types import RESERVED_PREFIX
from participant.agents.persistence.history import make_readable
from participant.agents.scheduling.schedules import CANCEL_TIMER_TYPE
from protocol.epochs.journal import CANCEL, TRAIL
from protocol.history import records
from protocol.offline.history import Lookup
from protocol.storage.listing import list_sizes
from simulations.commands.pictures.style import STYLE
from simulations.faults.operators.forking import FORK_NAME
from simulations.user_agents.leaps import ANSWER, TIMEOUT, of_kind, timer_of
from simulations.world.storage.store_view import OpenMemory

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.agents.hosting.turn import TurnResult
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.world.patcher import Patcher

TASKS_MAX: Final = 5
TURNS_MAX: Final = 30
"""Of each task, the last ones."""
_LAST: Final = 8
_COLUMNS: Final = 140


class Story:
    """Notes the turns of one run.

    Attributes:
        set: The sorts of timers that turns have set.
        came: The sorts of timers, answers and timeouts that turns have had.
        judged: The last epoch that the rules were asked about.
    """

    def __init__(self) -> None:
        self.cluster: SimulatedCluster
        self.set: set[str] = set()
        self.came: set[str] = set()
        self.judged = 0
        self._turns: dict[tuple[int, bytes], records.Turn] = {}
        """By incarnation and id: a turn that a crash has taken out of its log runs again."""
        self._links: records.Links = {}
        self._number = 0

    def watch(self, patcher: Patcher) -> None:
        """Note each turn's end, until the patches are undone."""

        def committed(commit: Callable[..., TurnResult]) -> Callable[..., TurnResult]:
            def commits(turn: Turn, *arguments: object, **keywords: object) -> TurnResult:
                record, result = self._record(turn), commit(turn, *arguments, **keywords)
                record.sends, record.outputs = [each[0] for each in result.sends], [*result.outputs]
                record.timers = [each[:2] for each in result.timers]
                self.set.update(timer_of(each) for _, each in record.timers if each.type != CANCEL_TIMER_TYPE)
                if record.sends or record.steps or not turn.envelope.type.startswith(RESERVED_PREFIX):
                    self._turns[record.incarnation, record.message.turn_id] = record
                return result

            return commits

        def failed(rollback: Callable[..., object]) -> Callable[..., object]:
            def fails(turn: Turn, *arguments: object, **keywords: object) -> object:
                record, outcome = self._record(turn), rollback(turn, *arguments, **keywords)
                if isinstance(outcome, DeadLettered | Stopped):
                    record.outcome = "stopped" if isinstance(outcome, Stopped) else "dead-letter"
                    record.reason = outcome.reason
                    self._turns[record.incarnation, record.message.turn_id] = record
                return outcome

            return fails

        patcher.method(Turn, "commit", committed)
        patcher.method(Turn, "rollback", failed)

    def _record(self, turn: Turn) -> records.Turn:
        life: Any = self.cluster.acting
        message, machine, now = turn.envelope, life.machine, life.now
        self._links |= {} if machine.ancestry is None else machine.ancestry.links()
        self._number = max(self._number + 1, (self.cluster.wall_at_start + now) // 1000)
        place = self._number, now - turn.began, machine.incarnation, machine.newest_epoch
        record = records.Turn(*place, message, records.COMMITTED, "", turn.context.attempt)
        record.steps = [records.step_of(each, {}) for each in turn.steps_for_log() if each.kind not in {TRAIL, CANCEL}]
        ends = (ANSWER if each.state == "done" else TIMEOUT for each in record.steps if each.kind == "question")
        self.came.update(of_kind(each, message.target) for each in ends)
        if message.source == message.target:
            self.came.add(timer_of(message))
        return record

    def lines(self) -> list[str]:
        """The tasks that have led to the last epoch that was judged. Those with the latest turns come last."""
        tasks: dict[str, list[records.Turn]] = {}
        seen = sorted((each for each in self._turns.values() if each.after < self.judged), key=lambda each: each.number)
        for turn in seen:
            tasks[turn.message.origin] = turns = tasks.pop(turn.message.origin, [])
            turns.append(turn)
        lines = [f"left out: {plural(len(tasks) - TASKS_MAX, 'earlier task')}"] if len(tasks) > TASKS_MAX else []
        for origin, turns in list(tasks.items())[-TASKS_MAX:]:
            lookup = Lookup(OpenMemory(FORK_NAME), list_sizes, self._links)
            lookup.unstored += turns[-TURNS_MAX:]
            for turn in lookup.unstored:
                make_readable(turn)
            count = f"the last {TURNS_MAX} of " * (len(turns) > TURNS_MAX) + plural(len(turns), "turn")
            lines.append(f"{f'task {origin}' if origin else 'without an input'}: {count} since the epoch")
            assert self.cluster.recorded is not None, "it began with a moment"
            lines += tree_lines(msgspec.to_builtins(lookup.task(origin).turns), self.cluster.recorded.started_at / 1e6)
        if len(kept := [*filterfalse(records.Line([self._links]).undone, seen)]) > 1:
            order = ", ".join(f"{each.message.type} at {each.message.target}" for each in kept[-_LAST:])
            lines.append(f"the last turns have ended in this order: {order}")
        return [safe(line, scripts=True) for line in lines]


def as_picture(lines: list[str]) -> str:
    """These lines as SVG. The first is its title."""
    rows = [
        row for line in lines for row in wrap(safe(line, scripts=True), _COLUMNS, subsequent_indent=" " * 20) or [""]
    ]
    width, height = 32 + 8 * max(map(len, rows)), 28 + 20 * len(rows)
    texts = "".join(
        f'<text x="16" y="{28 + 20 * at}" xml:space="preserve" style="font:{"" if at else "bold "}13px monospace">{escape(row)}</text>\n'
        for at, row in enumerate(rows)
    )
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}">\n'
        f'{STYLE}<rect class="page" width="100%" height="100%"/>\n{texts}</svg>\n'
    )

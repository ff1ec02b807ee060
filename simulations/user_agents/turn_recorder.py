"""Records the turns of a run of users' agents, and formats them like ``cleancut task show``.

A task is the set of turns caused by one input. Turns are recorded by patching `Turn`, because enabling the cluster's
own history would change the run that a seed produces.
"""

from __future__ import annotations

from dataclasses import dataclass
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
from protocol.epochs.journal import CANCEL, REPLAY_HISTORY
from protocol.history import records
from protocol.offline.history import Lookup
from protocol.storage.listing import list_sizes
from simulations.commands.pictures.style import STYLE
from simulations.faults.operators.forking import FORK_NAME
from simulations.user_agents.state_changes import describe_changes, fields_of
from simulations.user_agents.time_skips import ANSWER, TIMEOUT, of_kind, timer_of
from simulations.world.storage.store_view import OpenMemory

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from participant.agents.hosting.turn import TurnResult
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.world.patcher import Patcher

TASKS_MAX: Final = 5
TURNS_MAX: Final = 30
"""How many of each task's most recent turns are shown."""
_LAST: Final = 8
_COLUMNS: Final = 140


@dataclass(eq=False)
class SeenTurn:
    """A turn's record, with where and at which virtual time it ended."""

    record: records.Turn
    participant: str
    at: int
    changes: Sequence[str] = ()
    """What it changed in its agent's state, if states were compared."""


class TurnRecorder:
    """Records the turns of one run.

    Attributes:
        set: Labels of the timers that turns have set.
        occurred: Labels of the timers, answers and timeouts that turns have received.
        checked_epoch: The last epoch checked against the user's rules.
        broken_epoch: The epoch that has broken one of them, or 0.
        compares_states: Whether to find each turn's changes. That is too slow for runs that are likely to pass.
    """

    def __init__(self, *, compares_states: bool = False) -> None:
        self.compares_states = compares_states
        self.broken_epoch = 0
        self.cluster: SimulatedCluster
        self.set: set[str] = set()
        self.occurred: set[str] = set()
        self.checked_epoch = 0
        self._turns: dict[tuple[int, bytes], SeenTurn] = {}
        """Keyed by incarnation and turn id, so that a turn rerun after a crash replaces its lost first run."""
        self._links: records.Links = {}
        """The ancestry of the incarnations, which determines the turns that a rollback has undone."""
        self._number = 0

    def watch(self, patcher: Patcher) -> None:
        """Record each turn's outcome until the patches are undone."""

        def committed(commit: Callable[..., TurnResult]) -> Callable[..., TurnResult]:
            def commits(turn: Turn, *arguments: object, **keywords: object) -> TurnResult:
                record = self._record(turn)
                host = turn._host  # noqa: SLF001 - the simulator looks at what the runtime has
                before = fields_of(host) if self.compares_states else None
                result = commit(turn, *arguments, **keywords)
                changes = describe_changes(before, fields_of(host, recapture=True)) if self.compares_states else ()
                record.sends = [send[0] for send in result.sends]
                record.outputs = [*result.outputs]
                record.timers = [timer[:2] for timer in result.timers]
                self.set.update(timer_of(timer) for _, timer in record.timers if timer.type != CANCEL_TIMER_TYPE)
                if record.sends or record.steps or changes or not turn.envelope.type.startswith(RESERVED_PREFIX):
                    self._keep(record, changes)
                return result

            return commits

        def failed(rollback: Callable[..., object]) -> Callable[..., object]:
            def fails(turn: Turn, *arguments: object, **keywords: object) -> object:
                record = self._record(turn)
                outcome = rollback(turn, *arguments, **keywords)
                if isinstance(outcome, DeadLettered | Stopped):
                    record.outcome = "stopped" if isinstance(outcome, Stopped) else "dead-letter"
                    record.reason = outcome.reason
                    self._keep(record)
                return outcome

            return fails

        patcher.method(Turn, "commit", committed)
        patcher.method(Turn, "rollback", failed)

    def _keep(self, record: records.Turn, changes: Sequence[str] = ()) -> None:
        process: Any = self.cluster.acting
        seen = SeenTurn(record, process.name, process.now, changes)
        self._turns[record.incarnation, record.message.turn_id] = seen

    def _record(self, turn: Turn) -> records.Turn:
        process: Any = self.cluster.acting
        message = turn.envelope
        machine = process.machine
        now = process.now
        self._links |= {} if machine.ancestry is None else machine.ancestry.links()
        self._number = max(self._number + 1, (self.cluster.wall_at_start + now) // 1000)
        position = self._number, now - turn.began, machine.incarnation, machine.newest_epoch
        record = records.Turn(*position, message, records.COMMITTED, "", turn.context.attempt)
        record.steps = [
            records.step_of(entry, {}) for entry in turn.steps_for_log() if entry.kind not in {REPLAY_HISTORY, CANCEL}
        ]
        outcomes = (ANSWER if step.state == "done" else TIMEOUT for step in record.steps if step.kind == "question")
        self.occurred.update(of_kind(outcome, message.target) for outcome in outcomes)
        if message.source == message.target:
            self.occurred.add(timer_of(message))
        return record

    def seen(self) -> list[SeenTurn]:
        """Return all turns, in the order in which they ended."""
        return sorted(self._turns.values(), key=lambda turn: turn.record.number)

    def lineage(self) -> records.Lineage:
        """Return the lineage, which tells whether a rollback has undone a turn."""
        return records.Lineage([self._links])

    def lines(self) -> list[str]:
        """Format the tasks that led to the last checked epoch, with the most recently active task last."""
        tasks: dict[str, list[records.Turn]] = {}
        seen = [turn.record for turn in self.seen() if turn.record.after < self.checked_epoch]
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
        kept = [*filterfalse(self.lineage().undone, seen)]
        if len(kept) > 1:
            order = ", ".join(f"{turn.message.type} at {turn.message.target}" for turn in kept[-_LAST:])
            lines.append(f"the last turns have ended in this order: {order}")
        return [safe(line, scripts=True) for line in lines]


def as_picture(lines: list[str]) -> str:
    """Render lines of text as SVG, using the first as the title."""
    rows = [
        row for line in lines for row in wrap(safe(line, scripts=True), _COLUMNS, subsequent_indent=" " * 20) or [""]
    ]
    width = 32 + 8 * max(map(len, rows))
    height = 28 + 20 * len(rows)
    texts = "".join(
        f'<text x="16" y="{28 + 20 * index}" xml:space="preserve" '
        f'style="font:{"" if index else "bold "}13px monospace">{escape(row)}</text>\n'
        for index, row in enumerate(rows)
    )
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}">\n'
        f'{STYLE}<rect class="page" width="100%" height="100%"/>\n{texts}</svg>\n'
    )

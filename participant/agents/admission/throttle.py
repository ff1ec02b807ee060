"""Keeps turns that wait long for a permit from blocking others, within bounded memory. No I/O.

Only running a turn shows which limit it needs. So a slow limit must not close its flow, or the messages behind its
queue would wait although they do not need it. A *line* is the turns of one flow that wait for one limit and tenant.

Rules:
    * A wait becomes *long* after `LONG_WAIT_NS`, or at once if its limit has other long waits. It then no longer counts
      as queueing.
    * The front of each line is *kept* in memory, where the leader can grant its permits. The rest is *surplus*.
    * A surplus turn is suspended if that is safe, and is recalled in order once half of the front has gone.
    * Surplus agents that are still in memory do close their flow. That bounds the memory even if none can leave it.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from typing import TYPE_CHECKING, Final, NamedTuple

from protocol.limits import THROTTLED_TURNS_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Container

    from participant.agents.admission.fair_queue import Flow, Group
    from participant.agents.hosting.host import AgentHost
    from protocol.envelope import Envelope


LONG_WAIT_NS: Final = 10_000_000_000
"""Longer than a change of leader, which stops all limits for a moment."""


class Line(NamedTuple):
    """The turns of one flow that wait for one limit and tenant."""

    flow: Flow
    limit: str
    tenant: str
    paused: bool = False
    """The suspended turns of paused tasks are kept apart, so that they neither wake nor hold up the others."""


class PermitWait(NamedTuple):
    """One step that waits for a permit."""

    host: AgentHost
    line: Line
    since: int


class Throttle:
    """The turns of one participant that wait for permits."""

    def __init__(self, max_steps: int) -> None:
        self._max_steps = max_steps
        self.waits: dict[object, PermitWait] = {}
        self.short: dict[object, None] = {}
        """The waits that still count as queueing, oldest first."""
        self.suspended: dict[Line, OrderedDict[str, Envelope]] = {}
        """The agents whose turns wait to be recalled, oldest first, each with its message without the body."""
        self.line_of: dict[str, Line] = {}
        """The line of each of those agents."""
        self.shortened: dict[Line, None] = {}
        """The lines that may have room for a suspended turn."""
        self.on_change: Callable[[], None] = lambda: None
        self.on_open: Callable[[Flow], None] = lambda _: None
        self._lengths: Counter[Line] = Counter()
        self._long_by_line: Counter[Line] = Counter()
        self._long_by_limit: Counter[str] = Counter()
        self._long_by_group: Counter[Group] = Counter()
        self._kept: dict[str, tuple[Line, bytes | None]] = {}
        """Agent -> the line at whose front it is, and its message. The later steps of that turn stay there too."""
        self._surplus: dict[str, Flow] = {}
        self._surplus_by_flow: Counter[Flow] = Counter()

    def add(self, step: object, wait: PermitWait) -> None:
        """Begin a wait."""
        self.waits[step] = wait
        self.short[step] = None
        self._lengths[wait.line] += 1
        self.on_change()

    def remove(self, step: object) -> None:
        """End a wait."""
        host, line, _ = self.waits.pop(step)
        _decrement(self._lengths, line)
        if step in self.short:
            del self.short[step]
        else:
            _decrement(self._long_by_line, line)
            _decrement(self._long_by_limit, line.limit)
            _decrement(self._long_by_group, line.flow.group)
            self.on_open(line.flow)
        if host.suspended_turn is None:
            self._end_surplus(host.id)
        if line in self.suspended:
            self.shortened[line] = None
            self.on_change()

    def is_open(self, flow: Flow) -> bool:
        """Whether a flow's surplus leaves room for another turn. All flows share ``max_steps``."""
        return self._surplus_by_flow.get(flow, 0) * len(self._surplus_by_flow) < self._max_steps

    def has_capacity(self, group: Group) -> bool:
        """Whether a group may have more long waits. Each tenant keeps one, and nothing else bounds their number."""
        return self._long_by_group.get(group, 0) < THROTTLED_TURNS_MAX + 2 * self._max_steps

    def is_long(self, wait: PermitWait, now: int) -> bool:
        """Whether a wait should stop counting as queueing."""
        return now - wait.since >= LONG_WAIT_NS or wait.line.limit in self._long_by_limit

    def lengthen(self, step: object, flow: Flow) -> bool:
        """Make a wait long, and return whether it is surplus. `flow` is the one through which it was admitted."""
        host, line, _ = self.waits[step]
        message = host.mailbox[0][0].id if host.mailbox else None
        has_room = line not in self.suspended and self._long_by_line[line] < self._share
        del self.short[step]
        self._long_by_line[line] += 1
        self._long_by_limit[line.limit] += 1
        self._long_by_group[line.flow.group] += 1
        if has_room or self._kept.get(host.id) in {(line, message), (line, None)}:
            self._kept[host.id] = line, message
            return False
        if host.id not in self._surplus:
            self._surplus[host.id] = flow
            self._surplus_by_flow[flow] += 1
        return True

    @property
    def _share(self) -> int:
        """How many turns each line keeps in memory."""
        return max(1, self._max_steps // max(1, len(self._lengths)))

    def suspend(self, message: Envelope, line: Line) -> None:
        """Record a suspended turn. One that something else has woken meanwhile keeps its place."""
        agent = message.target
        if self.line_of.get(agent, line) != line:
            self._leave_line(agent)
        self.line_of[agent] = line
        self.suspended.setdefault(line, OrderedDict())[agent] = message
        if not line.paused:
            self.shortened[line] = None

    def unpause(self) -> None:
        """Return the turns of paused tasks to their lines, because some task's mode has changed."""
        for line in [line for line in self.suspended if line.paused]:
            for message in list(self.suspended[line].values()):
                self.suspend(message, line._replace(paused=False))
        self.on_change()

    def recall(self, line: Line, at_most: int) -> list[Envelope]:
        """Remove and return the messages of the suspended turns for which a line has room."""
        # The line goes last, and is checked again, since a recalled turn may end without waiting.
        del self.shortened[line]
        if self._lengths[line] > self._share // 2:
            return []  # agents that wake together share their reads from the store
        messages: list[Envelope] = []
        room = min(at_most, self._share - self._lengths[line])
        while line in self.suspended and len(messages) < room:
            agent, message = next(iter(self.suspended[line].items()))
            messages.append(message)
            self._leave_line(agent)
            self._end_surplus(agent)
            self.shortened[line] = None
        return messages

    def keep(self, agent: str, line: Line) -> None:
        """Let a recalled turn stay in memory."""
        self._kept[agent] = line, None

    def left_memory(self, host: AgentHost) -> None:
        """Stop counting an agent. If it sleeps in a line, it keeps its place."""
        self._kept.pop(host.id, None)
        self._end_surplus(host.id)
        if host.id in self.line_of and not (host.suspended_turn and host.suspended_turn.throttled):
            self._leave_line(host.id)

    def expect_no_eviction(self) -> None:
        """Stop waiting for suspended agents to leave memory, where not even finished agents would."""
        for agent in [agent for agent in self._surplus if agent in self.line_of]:
            self._end_surplus(agent)

    def drop(self, agents: Container[str]) -> None:
        """Forget suspended turns. Whoever loads their records next finds them due."""
        for agent in [agent for agent in self.line_of if agent in agents]:
            self._leave_line(agent)
            self._end_surplus(agent)

    def _leave_line(self, agent: str) -> None:
        line = self.line_of.pop(agent)
        del self.suspended[line][agent]
        if not self.suspended[line]:
            del self.suspended[line]

    def _end_surplus(self, agent: str) -> None:
        if (flow := self._surplus.pop(agent, None)) is not None:
            _decrement(self._surplus_by_flow, flow)
            self.on_open(flow)


def _decrement[K](counts: Counter[K], key: K) -> None:
    counts[key] -= 1
    if not counts[key]:
        del counts[key]

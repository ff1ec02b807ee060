"""Decides which agent may start a turn when a participant has more work than it can run. No I/O.

An agent waits here if its next message's flow is closed (`participant.agents.admission.flows`), or if others of that
flow are already waiting. It is in memory, or has messages in the `Backlog`, or sleeps with a timer that is due.
An agent that is not in memory must also pass the circuit breaker (`participant.agents.admission.breaker`).

Work that something else may depend on is *exempt*, and never waits for a closed flow. That rules out deadlocks:
    * an agent that another agent has called, or that has any call behind its next message;
    * a turn that has run before, because it may have been answered or cancelled since;
    * a message of a cancelled task, which no handler will see;
    * ``on_start``, ``on_restored``, migrations, and the internal ticks of schedules.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.agents.admission.fair_queue import FairQueue, Flow
from participant.agents.messaging.message_types import RESERVED_PREFIX
from participant.agents.scheduling.timers import is_tick
from protocol.calls import SIGNAL
from protocol.control.permits import LimitBacklog
from protocol.control.tasks import CANCELLED, PAUSED
from protocol.limits import BACKLOG_MESSAGES_PER_AGENT_MAX

if TYPE_CHECKING:
    from collections.abc import Container

    from participant.agents.admission.backlog import Backlog
    from participant.agents.admission.flows import Flows
    from participant.agents.hosting.host import AgentHost
    from participant.agents.mailbox.task_controls import TaskControls
    from protocol.envelope import Envelope
    from protocol.epochs.manifest import AgentSnapshot

_EXEMPT: Final = "exempt"
"""No step counts towards this flow, so it is always open."""
_TIMERS: Final = "timers"
"""The flows of sleeping agents whose timers are due. Only their messages' labels are known until they are awake."""
_SKIPPED_AT_ONCE: Final = 1_024
"""Withholding a whole backlog in one call would block the event loop."""
_SORTED_AT_ONCE: Final = 4_000
"""For the same reason, `regroup` classifies a backlog in slices of this many agents."""
_NEXT_SLICE: Final = ""
"""A queue entry that stands for the rest of the backlog. It keeps the scheduler busy until all is classified."""


class TurnQueue:
    """The agents of one participant that wait for admission."""

    def __init__(self, flows: Flows, backlog: Backlog) -> None:
        self.flows = flows
        self.backlog = backlog
        self.breaker = flows.breaker
        self._stalled: dict[AgentHost, None] = {}
        self.queue: FairQueue[str] = FairQueue()
        """Agent ids. An entry is skipped if its agent has stopped waiting."""
        self.due: dict[str, tuple[tuple[str, str], ...] | None] = {}
        """Sleeping agents whose timers are due, each with its labels, or None if it is exempt."""
        self.resident: dict[str, tuple[AgentHost, Flow]] = {}
        """Waiting agents that are in memory."""
        self.restored: set[str] = set()
        """Agents that were loaded before a restart. They were ahead of the backlog, so their first wait is too."""
        self._early: dict[str, bytes] = {}
        """Agent -> the message for which it was loaded before its flow had a queue. That message is ahead of it."""
        self._unsorted: list[str] = []
        """Agents of the backlog that `regroup` has not queued yet, newest first."""
        self.controls: TaskControls | None = None
        """Messages of paused tasks stay in the backlog. Call `regroup` after a change."""

    # --- agents in memory ---------------------------------------------------------------------------------------------

    def allows(self, host: AgentHost) -> bool:
        """Whether an agent may start its next turn now. If not, it is queued."""
        message = host.mailbox[0][0]
        if host.in_lifecycle_turn or is_tick(message):
            return True
        if host.admitted:
            host.admitted = False
            return True
        if not message.attempts:  # a timer that keeps failing must keep counting against the other due timers
            host.wake_flow = None
        flow = self.flows.of(message)
        is_ahead = self._early.pop(host.id, None) == message.id and flow in self.queue.flows
        if self._must_wait(flow) and not is_ahead and not self._is_exempt(host):
            self.add(host)
            return False
        self.resident.pop(host.id, None)
        if self.restored:
            self.restored.discard(host.id)
        return True

    def is_next(self, host: AgentHost) -> bool:
        """Whether an agent's next message is ahead of all that wait here."""
        if not (self.queue.flows and host.mailbox):
            return False
        return host.admitted or self._early.get(host.id) == host.mailbox[0][0].id

    def loads_directly(self, message: Envelope) -> None:
        """Note that a message's agent is loaded at once, so that later messages in the backlog do not overtake it."""
        if not (self.queue.flows or self.flows.queueing) or not self._must_wait(self.flows.of(message)):
            self._early[message.target] = message.id

    def add(self, host: AgentHost) -> None:
        """Queue an agent that is in memory. It keeps its position if it already waits in the same flow."""
        first = False
        if not host.mailbox or host.in_lifecycle_turn or self._is_exempt(host):
            flow = self.flows.special(host.id, _EXEMPT)
        else:
            flow = self.flows.of(host.mailbox[0][0])
            first = host.id in self.restored
            self.restored.discard(host.id)
        if self.resident.get(host.id) != (host, flow):
            self.resident[host.id] = host, flow
            self.queue.push(flow, host.id, first=first)

    def _must_wait(self, flow: Flow) -> bool:
        return flow in self.queue.flows or not (self.flows.is_open(flow) and self.flows.has_capacity(flow.group))

    def _is_exempt(self, host: AgentHost) -> bool:
        message = host.mailbox[0][0]
        # A retry has run before too, but after an outage all of a batch's retries must not start at once.
        resumes = message.commits or host.questions or (message.turn_id in host.journals and not message.attempts)
        if resumes or (self.controls is not None and self.controls.mode_of(message) == CANCELLED):
            return True
        # The search is cached, because repeating it for each message of a long mailbox would be quadratic.
        if host.calls_end_at_turn is None:
            awaited = (index + 1 for index, (queued, _) in enumerate(host.mailbox) if _is_awaited(queued, index))
            host.calls_end_at_turn = host.turns + max(awaited, default=0)
        return host.turns < host.calls_end_at_turn

    # --- stalled agents -----------------------------------------------------------------------------------------------

    def stall(self, host: AgentHost, flow: Flow) -> None:
        """Count an agent towards the circuit breaker, if its failed or suspended turn has left it waiting."""
        if _is_stalled(host):
            self._stalled[host] = None
            self.breaker.add(host, host.id, flow)
        else:
            self._unstall(host)

    def committed(self, host: AgentHost, message: Envelope) -> None:
        """Report a committed turn. Needed only while some agent is stalled."""
        if host in self._stalled and not _is_stalled(host):
            self._unstall(host)
        # Hooks and ticks succeed even during an outage.
        if not (message.type.startswith(RESERVED_PREFIX) or is_tick(message)):
            self.breaker.committed(host.wake_flow or self.flows.of(message))

    def probe(self) -> None:
        """See `Breaker.probe`. Also finds the waits that have ended without a commit, such as by a cancellation."""
        for host in [host for host in self._stalled if not _is_stalled(host)]:
            self._unstall(host)
        self.breaker.probe()

    def remove(self, host: AgentHost) -> None:
        """Forget an agent that has left memory."""
        self._early.pop(host.id, None)
        self.flows.throttle.left_memory(host)
        self.resident.pop(host.id, None)
        self.restored.discard(host.id)
        self._unstall(host)

    def _unstall(self, host: AgentHost) -> None:
        self._stalled.pop(host, None)
        self.breaker.remove(host)

    # --- agents that are not in memory --------------------------------------------------------------------------------

    def defers(self, message: Envelope, data: bytes, *, crowded: bool) -> bool:
        """Put a message into the backlog if its turn cannot start soon. Return whether that was done.

        `crowded` means that many agents are already waiting for the processor.
        """
        agent = message.target
        ahead = len(self.backlog.by_agent.get(agent, ()))
        if _is_awaited(message, ahead) or ahead >= BACKLOG_MESSAGES_PER_AGENT_MAX:
            return False
        is_stopped = self.controls is not None and bool(self.controls.mode_of(message))
        if not (ahead or crowded or is_stopped):
            flow = self.flows.of(message)
            if not (self._must_wait(flow) or self.breaker.is_tripped(flow)):
                return False
        self.backlog.add(agent, data)
        if not (ahead or is_stopped):
            self.queue.push(self.flows.of(message), agent)
        elif self.controls is not None:
            self._push_backlog(agent)
        return True

    def add_due(self, agent: str, record: AgentSnapshot) -> None:
        """Queue a sleeping agent whose timer is due."""
        if agent not in self.due:
            messages = () if record.waits is None else record.waits.messages
            is_exempt = any(_is_awaited(message, index) for index, message in enumerate(messages))
            self.due[agent] = None if is_exempt else record.wake_labels
            self._push_due(agent)

    def _push_due(self, agent: str) -> None:
        labels = self.due[agent]
        if labels is None:
            self.queue.push(self.flows.special(agent, _EXEMPT), agent)
        else:
            self.queue.push(self.flows.of_tenant(self.flows.special(agent, _TIMERS).group, dict(labels)), agent)

    def _push_backlog(self, agent: str) -> None:
        messages = self.backlog.of(agent)
        modes = set() if self.controls is None else set(map(self.controls.mode_of, messages))
        if CANCELLED in modes or any(_is_awaited(message, index) for index, message in enumerate(messages)):
            self.queue.push(self.flows.special(agent, _EXEMPT), agent)
        elif modes != {PAUSED}:
            self.queue.push(self.flows.of(messages[0]), agent)

    # --- admitting ----------------------------------------------------------------------------------------------------

    @property
    def is_ready(self) -> bool:
        """Whether `pop` may have an agent."""
        return any(map(self.flows.has_capacity, self.queue.groups))

    def behind_limits(self) -> dict[Flow, LimitBacklog]:
        """Return the flows whose waiting agents a limit holds back. For display only."""
        waiting = self.queue.flows
        limited = self.flows.limited() if waiting else {}
        backlogs = {
            flow: LimitBacklog(*queue, len(waiting[flow])) for flow, queue in limited.items() if flow in waiting
        }
        for line, agents in self.flows.throttle.suspended.items():
            queued = backlogs[line.flow].turns if line.flow in backlogs else 0
            backlogs[line.flow] = LimitBacklog(line.limit, line.tenant, queued + len(agents))
        return backlogs

    def pop(self, held: Container[str]) -> tuple[str, Flow] | None:
        """Return the next agent to admit, and its flow. `held` agents are skipped until `regroup`.

        After None, call it again if `is_ready` still holds.
        """
        for _ in range(_SKIPPED_AT_ONCE):
            flow = self.queue.next_flow(self.flows.has_capacity)
            if flow is None:
                break
            if not self.flows.is_open(flow):
                self.queue.block(flow)
                continue
            agent = self.queue.pop(flow)
            if agent == _NEXT_SLICE:
                self._sort_slice()
                break
            is_admitted = agent not in held and self._take(agent, flow)
            self.breaker.release(flow)
            if is_admitted:
                return agent, flow
        return None

    def _take(self, agent: str, flow: Flow) -> bool:
        """End an agent's wait. Return False if it was no longer waiting, or the breaker withholds it."""
        if agent in self.resident and self.resident[agent][1] == flow:
            del self.resident[agent]
            return True
        if (agent in self.backlog or agent in self.due) and self.breaker.allows(flow, agent):
            self.due.pop(agent, None)
            return True
        return False

    def admit(self, host: AgentHost, flow: Flow) -> None:
        """Let an agent that `pop` has returned start one turn, even if it first has to be loaded."""
        # An exempt agent needs no permission, and must not use one for a later message that is not exempt.
        host.admitted = flow != self.flows.special(host.id, _EXEMPT)
        if flow.group == self.flows.special(host.id, _TIMERS).group:
            host.wake_flow = flow
        elif not (host.mailbox and host.mailbox[0][0].attempts):
            host.wake_flow = None

    def regroup(self) -> None:
        """Rebuild the queue, after the backlog or the way messages are classified has changed."""
        resident = self.resident
        self.resident = {}
        self.queue = FairQueue()
        self.breaker.withheld.clear()
        for host, _ in resident.values():
            self.add(host)
        self._unsorted = list(reversed(self.backlog.by_agent))
        self._sort_slice()
        for agent in self.due:
            self._push_due(agent)

    def _sort_slice(self) -> None:
        for _ in range(min(_SORTED_AT_ONCE, len(self._unsorted))):
            agent = self._unsorted.pop()
            if agent in self.backlog:
                self._push_backlog(agent)
        if self._unsorted:
            self.queue.push(self.flows.special(_NEXT_SLICE, _EXEMPT), _NEXT_SLICE)

    def halt(self) -> None:
        """Stop admitting until `regroup`. The backlog stays, because the last cut of a shutdown comes after this."""
        self.resident = {}
        self.queue = FairQueue()
        self.breaker.withheld.clear()
        self.flows.throttle.drop(self.flows.throttle.line_of)
        for host in list(self._stalled):
            self._unstall(host)


def _is_stalled(host: AgentHost) -> bool:
    """Whether an agent waits for a retry, which may be due already, or has a suspended turn."""
    if host.suspended_turn is not None or host.next_retry() is not None:
        return True
    can_start = host.turn is None and host.parked is None and not host.stopped
    return can_start and bool(host.mailbox) and host.mailbox[0][0].attempts > 0


def _is_awaited(message: Envelope, position: int) -> bool:
    """Whether a message at this position of a mailbox makes its agent exempt."""
    return message.version == SIGNAL or (message.is_call and (message.is_request or position > 0))

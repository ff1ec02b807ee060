"""A worker's side of limits: requests permits from the leader, and reports what becomes of them.

`protocol.control.permits` describes the exchange. All changes of one event loop iteration go into one report. The
answer to any report renews the lease, so an expired lease is renewed when a step needs it.

During a batch, changes that no step is waiting for join the next report: acknowledgements, starts, and requests at the
end of a long queue. A step then costs about one report instead of four.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections import deque
from itertools import count, islice
from typing import TYPE_CHECKING, Protocol

from msgspec.structs import replace

from participant.agents.steps.limit import describe_limit
from protocol.control.messages import PermitReport, PermitsGranted
from protocol.control.permits import LimitDefinition, PermitState
from protocol.errors import LimitExceeded
from protocol.limits import LIMITS_MAX, PERMIT_ACK_NS, PERMIT_LEASE_NS, PERMITS_REMEMBERED_MAX

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.runtime.base.clock import Cancellable, Clock
    from participant.runtime.shared.lifetime import Lifetime

_RESEND_NS = 500_000_000
"""How soon a report is sent again if the connection did not take it."""
_LONG_QUEUE = 8
_SEARCHED_MAX = 128
_DELAYED_MAX = 4
"""Fewer than `_LONG_QUEUE`, so that the leader's queue does not run empty while requests are delayed."""
_DELAY_NS = PERMIT_ACK_NS // 4


class Holder(Protocol):
    """The step that a permit was requested for."""

    def wake(self) -> None:
        """The permit was granted, or the lease was renewed."""

    def recall(self) -> None:
        """The leader wants the permit back, unless the step is using it."""

    def refuse(self, reason: str) -> None:
        """The permit can never be granted."""


class Request:
    """One permit that the leader knows, or is about to."""

    __slots__ = ("holder", "on_resume", "since", "state")

    def __init__(self, state: PermitState, since: int, holder: Holder | None) -> None:
        self.state = state
        self.since = since
        """When it was requested or, once it is running, when it started."""
        self.holder = holder
        """None for a spare permit, and for one that has ended."""
        self.on_resume: Callable[[], None] | None = None
        """Called if an operator ends the ``Retry-After`` with which it has failed."""


class PermitClient:
    """All permits of one participant. `send` fills in a report's session, and returns False if it cannot send."""

    def __init__(self, clock: Clock, lifetime: Lifetime, send: Callable[[PermitReport], bool]) -> None:
        self.clock = clock
        self._send = send
        self._loop = asyncio.get_running_loop()
        self._ids = count(1)
        self._definitions: dict[str, LimitDefinition] = {}
        self._new_definitions: list[LimitDefinition] = []
        self.requests: dict[int, Request] = {}
        self._spares: dict[tuple[str, str], list[Request]] = {}
        """Granted spare permits, by limit and by the value of its ``per`` label."""
        self._changed: dict[int, Request] = {}
        self._finished: deque[Request] = deque(maxlen=PERMITS_REMEMBERED_MAX)
        """Those that may still count towards a rate. A new leader needs them."""
        self._remember_ns = 0
        self._lease_ends = 0
        self._need_lease: dict[Holder, None] = {}
        self._in_sync = False
        """Whether the leader has got every report since a complete one."""
        self._report_due = False
        self._delayed: Cancellable | None = None
        self._resend_due = False
        self._unanswered = False
        self._lifetime = lifetime

    @property
    def busy(self) -> bool:
        """Whether a report or its answer is on its way."""
        return self._report_due or (self._unanswered and self._in_sync)

    def has_lease(self) -> bool:
        """Whether granted permits may start now. Thread-safe."""
        return self.clock.now() < self._lease_ends

    # --- for steps ----------------------------------------------------------------------------------------------------

    def define(self, definition: LimitDefinition) -> None:
        """Make a limit known to the leader.

        Raises:
            ValueError: This worker has used another limit of the same name.
            LimitExceeded: It has used too many.
        """
        known = self._definitions.get(definition.name)
        if known is None:
            if len(self._definitions) >= LIMITS_MAX:
                raise LimitExceeded(f"a worker can use {LIMITS_MAX} limits; use per= instead of one for each tenant")
            self._definitions[definition.name] = definition
            self._new_definitions.append(definition)
        elif known != definition:
            raise ValueError(
                f"two limits have the same name: {describe_limit(known)} and {describe_limit(definition)}. "
                "Define the limit once, or rename one"
            )

    def request(self, wanted: PermitState, since: int, holder: Holder | None) -> Request:
        """Take a spare permit that is large enough, or ask the leader. A slot of 0 stands for a new one."""
        # The leader checks each nesting of limits, so a nested step always asks.
        if holder is not None and not (wanted.slot or wanted.holding or wanted.also):
            for spare in self._spares.get((wanted.limit, wanted.key), ()):
                if wanted.tokens <= spare.state.tokens and not self._would_overtake(wanted):
                    self._remove_spare(spare)
                    spare.state = replace(wanted, id=spare.state.id, slot=spare.state.slot, phase="granted")
                    spare.holder = holder
                    return spare
        number = next(self._ids)
        request = Request(replace(wanted, id=number, slot=wanted.slot or number), since, holder)
        self.requests[number] = request
        self._report(request, may_wait=self._joins_long_queue(wanted))
        return request

    def _would_overtake(self, wanted: PermitState) -> bool:
        """Whether an earlier step is still waiting for the leader's answer."""
        recent = (request.state for request in islice(reversed(self.requests.values()), _SEARCHED_MAX))
        waiting = ((state.limit, state.key) for state in recent if state.phase == "waiting" and not state.spare)
        return (wanted.limit, wanted.key) in waiting

    def _joins_long_queue(self, wanted: PermitState) -> bool:
        """Whether many of this worker's requests will be granted before this one."""
        if wanted.spare or wanted.slot or wanted.holding or len(self.requests) <= _LONG_QUEUE:
            return False
        queue = wanted.limit, wanted.key, wanted.tenant, wanted.priority, wanted.also
        length = 0
        for request in islice(reversed(self.requests.values()), _SEARCHED_MAX):
            state = request.state
            if state.phase == "waiting" and (state.limit, state.key, state.tenant, state.priority, state.also) == queue:
                length += 1
                if length > _LONG_QUEUE:
                    return True
        return False

    def started(self, request: Request, *, wants_spare: bool) -> None:
        """Report that a permit's function was called, and ask for a spare permit for the next step."""
        state = request.state
        state.phase = "running"
        request.since = self.clock.now()
        self._report(request, may_wait=True)  # the report has the time of the start
        if wants_spare:
            # Twice the estimate, since the next request of a conversation is larger.
            spare = PermitState(id=0, slot=0, limit=state.limit, key=state.key, tokens=2 * state.tokens, spare=True)
            self.request(spare, request.since, None)

    def end(self, request: Request, used: int | None = None, retry_after_ns: int = 0) -> None:
        """Withdraw a request, or free its permit."""
        state = request.state
        del self.requests[state.id]
        request.holder = None
        self._report(request)
        if state.phase != "running":
            state.phase = "returned"
            return
        now = self.clock.now()
        state.phase = "finished"
        state.used = used
        state.task = ""
        if retry_after_ns:
            state.retry_after_ns = now - request.since + retry_after_ns
            # The leader will recall these too, but a retry could take one before that.
            for spare in self._spares.pop((state.limit, state.key), ()):
                self.end(spare)
        finished = self._finished
        finished.append(request)
        while finished and finished[0].since + max(self._remember_ns, finished[0].state.retry_after_ns) <= now:
            finished.popleft()

    def renew_lease(self, holder: Holder) -> None:
        """Wake a step after the next answer from the leader."""
        self._need_lease[holder] = None
        self._report()

    def _remove_spare(self, spare: Request) -> None:
        key = spare.state.limit, spare.state.key
        self._spares[key].remove(spare)
        if not self._spares[key]:
            del self._spares[key]

    # --- the connection -----------------------------------------------------------------------------------------------

    def connected(self) -> None:
        """Report everything, since messages may have been lost and the leader may be a new one."""
        self._in_sync = False
        self._report()

    def disconnected(self) -> None:
        """Stop expecting an answer. Granted permits can start until the lease ends."""
        self._in_sync = False

    def answered(self, answer: PermitsGranted) -> None:
        """Take a message from the current leader."""
        if answer.sent_at is None:
            self._report()
            return
        self._unanswered = False
        self._lease_ends = answer.sent_at + PERMIT_LEASE_NS
        self._remember_ns = answer.remember_ns
        for limit in answer.resumed:
            self._end_retry_after(limit)
        woken = self._need_lease
        self._need_lease = {}
        for request in filter(None, map(self.requests.get, answer.granted)):
            if request.state.phase != "waiting":
                continue
            request.state.phase = "granted"
            if request.holder is None:
                self._spares.setdefault((request.state.limit, request.state.key), []).append(request)
            else:
                woken[request.holder] = None
                self._report(may_wait=True)  # the acknowledgement
        for request in filter(None, map(self.requests.get, answer.recalled)):
            if request.holder is not None:
                request.holder.recall()
            elif request.state.phase == "granted":
                self._remove_spare(request)
                self.end(request)
            else:
                self.end(request)
        for request in filter(None, map(self.requests.get, answer.refused)):
            if request.holder is not None:
                request.holder.refuse(answer.refused[request.state.id])
        for holder in woken:
            holder.wake()

    def _end_retry_after(self, limit: str) -> None:
        for request in self._finished:
            if limit in (request.state.limit, *(name for name, _, _ in request.state.also)):
                request.state.retry_after_ns = 0
                if request.on_resume is not None:
                    request.on_resume()
                    request.on_resume = None

    def _report(self, request: Request | None = None, *, may_wait: bool = False) -> None:
        if request is not None:
            self._changed[request.state.id] = request
        if may_wait and len(self.requests) > _LONG_QUEUE and len(self._changed) <= _DELAYED_MAX:
            if self._delayed is None and not self._report_due:
                # The timer must not belong to the turn that happens to be running.
                self._delayed = contextvars.Context().run(
                    self.clock.call_at, self.clock.now() + _DELAY_NS, self._report
                )
            return
        if not self._report_due and not self._lifetime.closed and not self._loop.is_closed():
            self._report_due = True
            self._loop.call_soon(self._send_report, context=contextvars.Context())

    def _send_report(self) -> None:
        self._report_due = False
        if self._delayed is not None:
            self._delayed.cancel()
            self._delayed = None
        if self._lifetime.closed:
            return
        requests = self._changed
        definitions = self._new_definitions
        self._changed = {}
        self._new_definitions = []
        if not self._in_sync:
            requests = {request.state.id: request for request in self._finished} | self.requests | requests
            definitions = list(self._definitions.values())
        now = self.clock.now()
        for request in requests.values():
            request.state.age_ns = now - request.since
        report = PermitReport(
            session=0,
            sent_at=now,
            complete=not self._in_sync,
            definitions=tuple(definitions),
            permits=tuple(replace(request.state) for request in requests.values()),
        )
        self._unanswered = True
        self._in_sync = self._send(report)
        if not self._in_sync and not self._resend_due:
            self._resend_due = True
            self.clock.call_at(now + _RESEND_NS, self._resend)

    def _resend(self) -> None:
        self._resend_due = False
        if not self._in_sync:
            self._report()

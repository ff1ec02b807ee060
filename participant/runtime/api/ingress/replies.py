"""Delivers the replies of local agents to external callers.

Like an output, a reply is released only once no crash can undo its turn. Otherwise the turn could rerun with another
result, and one idempotency key (`token`) would get two replies. A takeover by another participant loses the turn log,
so answered calls that are in no epoch yet are tracked (`protocol.control.answered`).

Replies are kept in the key table (`participant.snapshots.keys.table`). Old ones are read from the store on demand.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from participant.agents.calls.answers import FORGOTTEN, failure_message
from participant.agents.endings.half_done import describe_hold
from participant.agents.workflows.replies import open_requests_at
from participant.logs.inputs import came_with_token, token_hash, token_message_id
from participant.machine.events import CALLER_WAITS
from participant.runtime.api.ingress.reply_json import document_of
from participant.runtime.base.part import Part
from protocol.calls import ANSWERED, CANCELLED, ELSEWHERE, FAILED, NO_REPLY, NO_REPLY_REASON, PENDING, REJECTED, Answer
from protocol.control.answered import AnsweredCall, AnsweredCalls, undone_lines
from protocol.control.messages import Consulted
from protocol.envelope import OUTSIDE
from protocol.epochs.key_runs import owner_of
from protocol.errors import SnapshotError
from protocol.limits import ANSWERED_CALLS_MAX, FORGOTTEN_REPLY_NS, REPLIES_BYTES_MAX, REPLIES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from participant.agents.agent import Agent
    from participant.agents.hosting.host import AgentHost
    from participant.machine.events import Delivery, EnterTopology
    from participant.runtime.api.ingress.input_gate import InputGate
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler
    from participant.runtime.execution.sleep.sleepers import Sleepers
    from participant.runtime.execution.sleep.sleeping_turns import SleepingTurns
    from participant.runtime.execution.turn_log.log import TurnLog
    from participant.runtime.persistence.epochs.key_upkeep import KeyUpkeep
    from participant.runtime.shared.core import Core
    from participant.snapshots.keys.runs import ReplyLocation
    from protocol.control.alerts import Alert
    from protocol.control.messages import Consult
    from protocol.control.operator_requests import ReadReply

log = logging.getLogger("cleancut.participant")

_ASK_AGAIN_SECONDS: Final = 1.0
"""How often to repeat an epoch request, which is lost with a connection or a leader."""
_STORE_SECONDS: Final = 1.0
"""The minimum wait for waking an agent or reading an old reply, even if the caller's timeout is shorter."""
_LOG_SECONDS: Final = 2.0
"""How long to wait for a finished reply to become durable, even if the caller's timeout is shorter."""


class Outcome(msgspec.Struct, frozen=True):
    """The status of an external call."""

    state: str
    """See `protocol.calls`."""
    answer: Answer | None = None
    reason: str = ""


_IN_STORE: Final = Outcome(PENDING, reason="its reply is being read from the store")
_LOST: Final = Outcome(
    NO_REPLY, reason="the call was answered, but the stored reply is damaged: see `cleancut store check`"
)


class _CachedOutcome(NamedTuple):
    """An outcome cached briefly after its agent was deleted. It is not saved in epochs."""

    agent: str
    cls: type[Agent]
    outcome: Outcome
    until: int


class _SentReply(NamedTuple):
    """A reply to a call without a key, which may not have arrived."""

    agent: str
    until: int
    size: int


class Replies(Part):
    def __init__(
        self,
        core: Core,
        *,
        scheduler: TurnScheduler,
        sleepers: Sleepers,
        sleeping: SleepingTurns,
        gate: InputGate,
        turn_log: TurnLog | None,
        key_upkeep: KeyUpkeep,
    ) -> None:
        self._core = core
        self._scheduler = scheduler
        self._sleepers = sleepers
        self._sleeping = sleeping
        self._gate = gate
        self._turn_log = turn_log
        self._running = False
        self._halts = 0
        self._waiting: dict[bytes, list[asyncio.Event]] = {}
        self._ended = 0
        self._unsaved: dict[bytes, int] = {}
        """Finished calls that are in no committed epoch, with their sequence number of completion."""
        self._cuts: dict[int, int] = {}
        """Open epoch -> number of calls that had ended at its cut."""
        self._ask_at = 0.0
        self._cut = 0
        self._logged: dict[bytes, tuple[int, int]] = {}
        """Finished calls that are only in the turn log -> (preceding cut, a record number that covers the outcome)."""
        self.answered = AnsweredCalls()
        self.reports_old_calls = False
        """True after a rollback with `Ancestry.replies_unknown`. Enables `delivered`."""
        self._maybe_answered: set[bytes] = set()
        """The calls that `delivered` has found since that rollback."""
        self._unreported: list[AnsweredCall] = []
        self._key_upkeep = key_upkeep
        self._pinned: dict[str, dict[bytes, Outcome]] = {}
        """Agent -> the replies that callers are waiting for. The table may move them to the store meanwhile."""
        self._cached: OrderedDict[bytes, _CachedOutcome] = OrderedDict()
        self._sent: OrderedDict[bytes, _SentReply] = OrderedDict()
        """These stay in the key table for a while, so that a retry finds them even after a restart or a handover."""
        self._sent_bytes = 0
        self._failing: dict[bytes, str] = {}
        """Calls that are tried again -> the error of their last attempt."""
        self._waking: dict[str, dict[bytes, None]] = {}
        """Agent -> calls whose callers wait until it is awake."""
        self._retried: dict[bytes, None] = {}
        """Rejected calls that were retried, and whose new outcome no caller has seen yet."""

    async def repeated(self, agent: str, request: bytes, retry: Callable[[AgentHost, bytes], bool]) -> None:
        """Handle the repetition of a call's token: call `retry` if its rejection is retryable."""
        # A client that polls by repeating its request would otherwise retry forever, and never see a rejection.
        if request in self._retried:
            return
        outcome = self._current_outcome(agent, request, new=True)
        host = self._core.roster.get(agent)
        if host is None or not host.agent.__cleancut_retry_points__:
            return
        if agent in self._waking or outcome is _IN_STORE:
            await self.wait(agent, request, 0)
            outcome = self._current_outcome(agent, request, new=True)
            host = self._core.roster.get(agent)
        if host is not None and outcome.answer is not None and outcome.answer.retryable and retry(host, request):
            self._logged.pop(request, None)
            self._retried[request] = None
            if len(self._retried) > REPLIES_MAX:
                del self._retried[next(iter(self._retried))]

    async def wait(self, agent: str, request: bytes, seconds: float, *, new: bool = False, token: str = "") -> Outcome:
        """Wait for the end of a call.

        Args:
            agent: Its target.
            request: The id of its message.
            seconds: After so long it is `PENDING`.
            new: It was taken just now, so there is no need to search the mailbox for it.
            token: Its token, for an alert.

        Raises:
            SnapshotError: The turn log does not work.
        """
        if self._is_logged(request) and (outcome := self._current_outcome(agent, request, new=new)).state == ANSWERED:
            self._note_answered(agent, request, token)
            return outcome
        loop = asyncio.get_running_loop()
        changed = asyncio.Event()
        began = loop.time()
        deadline = began + seconds
        self._expire()
        self._waiting.setdefault(request, []).append(changed)
        try:
            while True:
                changed.clear()
                outcome = self._current_outcome(agent, request, new=new)
                until = deadline
                if outcome is _IN_STORE:
                    remaining = max(deadline, began + _STORE_SECONDS) - loop.time()
                    if await self._pin_stored(agent, request, remaining):
                        continue
                    until = min(deadline, loop.time() + _ASK_AGAIN_SECONDS)
                if outcome.state in {ELSEWHERE, NO_REPLY}:
                    return outcome
                if outcome.state != PENDING:
                    self._pin(agent, request, outcome)
                    if await self._is_safe(request):
                        self._note_answered(agent, request, token)
                        return outcome
                    until = min(deadline, loop.time() + _ASK_AGAIN_SECONDS)
                elif agent in self._waking:
                    until = max(deadline, began + _STORE_SECONDS)
                if loop.time() >= max(deadline, until) or self._core.lifetime.ended.is_set():
                    return Outcome(
                        PENDING, reason=outcome.reason if outcome is _IN_STORE else self.last_error(agent, request)
                    )
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(until):
                        await changed.wait()
        finally:
            self._waiting[request].remove(changed)
            if not self._waiting[request]:
                del self._waiting[request]
            self._unpin(agent, request)

    def _pin(self, agent: str, request: bytes, outcome: Outcome) -> None:
        self._pinned.setdefault(agent, {})[request] = outcome

    def _unpin(self, agent: str, request: bytes) -> None:
        pinned = self._pinned.get(agent)
        if pinned is not None and pinned.pop(request, None) is not None and not pinned:
            del self._pinned[agent]

    def _location(self, agent: str, request: bytes) -> ReplyLocation | None:
        return self._core.machine.inputs.reply(request, owner_of(agent))

    def _kept_outcome(self, agent: str, request: bytes) -> Outcome | None:
        """Return the reply in the key table, `_IN_STORE` if it must be read first, or None if there is none."""
        location = self._location(agent, request)
        if location is None:
            return None
        if (pinned := self._pinned.get(agent, {}).get(request)) is not None:
            return pinned
        data = self._key_upkeep.read_local(location.block)
        return _IN_STORE if data is None else _stored_outcome(agent, location, data)

    async def _pin_stored(self, agent: str, request: bytes, seconds: float) -> bool:
        """Read a reply that is `_IN_STORE`. Return False if the store does not deliver it in time."""
        location = self._location(agent, request)
        assert location is not None
        data = await self._key_upkeep.fetch(location.block, seconds)
        # A rollback or a retry may have replaced the reply during the wait.
        if data is not None and location == self._location(agent, request):
            self._pin(agent, request, _stored_outcome(agent, location, data))
        return data is not None

    def last_error(self, agent: str, request: bytes) -> str:
        """The error that keeps an agent here from answering a call; "": there is none."""
        host = self._core.roster.get(agent)
        if host is not None and host.parked is not None:
            return f"a turn is parked: {host.parked.reason.removeprefix(f'agent {agent}: ')}"
        if host is not None and host.hold_reason:
            return host.hold_reason
        if request in self._failing:
            return f"its last attempt has failed with {self._failing[request]}"
        if host is None:
            return ""
        if host.stopped and host.stop_cause is not None:
            return f"the agent has stopped after {host.stop_cause.reason}"
        if hold := describe_hold(host):
            return hold
        if (turn := host.turn) is not None and (calls := turn.context.calls) is not None and calls.next_attempts:
            reason, _ = next(iter(calls.next_attempts.values()))
            return f"its turn for {turn.envelope.type} retries step {reason}"
        ahead = (retry for retry in host.retrying() if host.wait_until or retry.message.source == OUTSIDE)
        return next((f"an earlier {retry.message.type} has failed with {retry.reason}" for retry in ahead), "")

    def arrived(self, agent: str, answer: Answer, *, surely: bool) -> None:
        """Drop the sent reply of a call without a key: now if it has `surely` arrived, else after time for retries."""
        if surely:
            self._remove(agent, answer.request)
        elif answer.request not in self._sent:
            size = len(answer.value) + len(answer.error)
            self._sent[answer.request] = _SentReply(agent, self._core.clock.now() + FORGOTTEN_REPLY_NS, size)
            self._sent_bytes += size
            self._expire()

    def _remove(self, agent: str, request: bytes) -> None:
        if self._core.machine.router.is_here(agent) and self._location(agent, request) is not None:
            self._core.machine.inputs.remove_reply(request, agent)

    def _current_outcome(self, agent: str, request: bytes, *, new: bool) -> Outcome:
        core = self._core
        if not self._running:
            return Outcome(PENDING)
        if self._cached and (cached := self._cached_outcome(request)) is not None and cached.agent == agent:
            return cached.outcome
        host = core.roster.get(agent)
        if host is None and self._scheduler.running:
            if any(message.id == request for message in self._sleepers.messages_of(agent)):
                return Outcome(PENDING)
            host = self._sleepers.wake(agent)
            if host is None and core.machine.router.is_here(agent) and core.machine.inputs.digest(request) is not None:
                return Outcome(NO_REPLY, reason=NO_REPLY_REASON)
        if host is None:
            return Outcome(PENDING if agent in core.machine.router.shards else ELSEWHERE)
        if host.stored_snapshot is not None:
            self._waking.setdefault(agent, {})[request] = None
            return Outcome(PENDING)
        if (kept := self._kept_outcome(agent, request)) is not None:
            return kept
        if letter := host.dead_letters.get(request):
            return Outcome(FAILED, reason=failure_message(agent, request, letter.reason))
        if new or core.machine.inputs.digest(request) is None or _waits_at(host, request):
            return Outcome(PENDING)
        return Outcome(NO_REPLY, reason=NO_REPLY_REASON)

    def _is_logged(self, request: bytes) -> bool:
        """Whether the log has this call's reply durably. Later turns of others need not be durable for that."""
        logged = self._logged.get(request)
        turns = self._gate.turns
        return bool(logged and turns and logged[1] <= turns.durable and not self._core.lifetime.ended.is_set())

    async def _is_safe(self, request: bytes) -> bool:
        """Whether this call's outcome survives a crash. Requests an epoch if that is needed."""
        halts = self._halts
        if self._turn_log is not None:
            if self._core.lifetime.ended.is_set():
                return False
            if self._turn_log.is_covered():
                return True
            try:
                async with asyncio.timeout(_LOG_SECONDS):
                    await self._turn_log.covered()
            except TimeoutError:
                return False
            # A rollback during the wait may have undone the turn.
            return halts == self._halts
        number = self._unsaved.get(request, 0)
        now = asyncio.get_running_loop().time()
        if number > max(self._cuts.values(), default=0) and now >= self._ask_at:
            self._ask_at = now + _ASK_AGAIN_SECONDS
            self._core.feed(CALLER_WAITS)
        return not number

    def _note_answered(self, agent: str, request: bytes, token: str) -> None:
        self._retried.pop(request, None)
        if (logged := self._logged.get(request)) is not None:
            core = self._core
            name = token or request.hex()
            call = AnsweredCall(core.id, core.machine.session, core.machine.incarnation, logged[0], agent, name)
            self.answered.add(request, call)

    # --- over the coordinators' API -----------------------------------------------------------------------------------

    async def read(self, asked: Consult, query: ReadReply) -> Consulted:
        """Answer a coordinator."""
        body = msgspec.json.encode(await self.document(query))
        return Consulted(session=asked.session, request=asked.request, body=body)

    async def document(self, query: ReadReply) -> dict[str, Any]:
        """Return a call's status for the API. The agent's values in it are `msgspec.Raw`."""
        try:
            document = await self._find(query.token) if query.token else await self._read(query)
        except SnapshotError:
            document = {"state": PENDING}  # the participant ends with this error, and the next one is asked
        if document["state"] in {ANSWERED, FAILED, REJECTED} and query.message in self.answered.unsaved:
            document["unsaved"] = self.answered.unsaved[query.message]
        return document

    async def _find(self, token: str) -> dict[str, Any]:
        """Which agent here has the call with this token."""
        core = self._core
        if not self._running or self._gate.busy:
            return {"state": PENDING}
        request = token_message_id(token_hash(core.cluster_identity(), token))
        owner = core.machine.inputs.owner(request)
        location = None if owner is None else core.machine.inputs.reply(request, owner)
        for host in chain(core.roster.named, core.roster.work.busy()):
            # A stored reply has its agent's name at that time, which a restore may since have changed.
            has_replied = location is not None and not host.on_demand and owner_of(host.id) == owner
            if has_replied or host.dead_letters.get(request) or _waits_at(host, request):
                return {"state": PENDING, "agent": host.id, "message": request.hex()}
        for message in chain(
            (message for message, _ in core.machine.router.unrouted), core.roster.backlog.find(request)
        ):
            if message.id == request:
                return {"state": PENDING, "agent": message.target, "message": request.hex()}
        for sleeper in self._sleeping.find(name=request.hex()):
            if any(message.id == request for message in sleeper.turn.messages):
                return {"state": PENDING, "agent": sleeper.agent, "message": request.hex()}
        if owner is None:
            return {"state": ELSEWHERE}
        if (cached := self._cached_outcome(request)) is not None:
            return {"state": PENDING, "agent": cached.agent, "message": request.hex()}
        if location is None:
            return {"state": NO_REPLY}
        data = await self._key_upkeep.fetch(location.block, _STORE_SECONDS)
        if data is None:
            return {"state": PENDING}
        entry = location.decode(data)
        return {"state": NO_REPLY} if entry is None else {"state": PENDING, "agent": entry[0], "message": request.hex()}

    async def _read(self, query: ReadReply) -> dict[str, Any]:
        outcome = await self.wait(query.agent, query.message, query.wait_ms / 1000, token=query.called)
        answer = outcome.answer
        host = self._core.roster.get(query.agent)
        cached = self._cached.get(query.message)
        cls: type[Agent] | None = None
        if host is not None:
            cls = type(host.agent)
        elif cached is not None:
            cls = cached.cls
        if answer is None or cls is None:
            return {"state": outcome.state if answer is None else ELSEWHERE, "reason": outcome.reason}
        if query.once or not came_with_token(OUTSIDE, query.message):
            self.arrived(query.agent, answer, surely=False)
        return document_of(cls, answer, raw=query.raw)

    # --- what happens -------------------------------------------------------------------------------------------------

    def replied(self, agent: str, answer: Answer, encoded: bytes) -> None:
        """Keep an agent's reply, and notify its callers."""
        self._core.machine.inputs.set_reply(answer.request, agent, encoded)
        self._unpin(agent, answer.request)
        self.ended(answer.request)

    def delete_all(self, agent: str) -> None:
        """Delete a forgotten agent's replies from the key table."""
        self._core.machine.inputs.forget(agent)
        self._key_upkeep.compact_if_due()

    def evict(self, agents: frozenset[str]) -> None:
        """Drop erased agents' replies from the cache, which would serve them for another minute."""
        for request, cached in list(self._cached.items()):
            if cached.agent in agents:
                del self._cached[request]

    def ended(self, request: bytes) -> None:
        """A call has its reply, or is a dead letter."""
        self._failing.pop(request, None)
        if self._turn_log is None:
            self._ended += 1
            self._unsaved[request] = self._ended
        elif len(self._logged) < ANSWERED_CALLS_MAX or request in self._logged:
            self._logged[request] = self._cut, self._turn_log.position + 1
        self._wake((request,))

    def failing(self, request: bytes, reason: str) -> None:
        """An attempt at a call has failed."""
        self._failing[request] = reason
        if len(self._failing) > REPLIES_MAX:
            del self._failing[next(iter(self._failing))]

    def recheck_callers(self, agent: str) -> None:
        """Notify the callers that were waiting for this agent to finish waking."""
        self._wake(self._waking.pop(agent, ()))

    def forgotten(self, host: AgentHost, dropped: Iterable[bytes], *, awaited_only: bool = False) -> None:
        """Fail the `dropped` calls of a deleted agent, and cache its last replies so that callers can fetch them."""
        outcomes = {}
        for request in (*self._core.machine.inputs.recent_calls(host.id), *self._pinned.get(host.id, ())):
            is_wanted = not awaited_only or request in self._waiting
            kept = self._kept_outcome(host.id, request) if is_wanted else None
            if kept is not None and kept is not _IN_STORE:
                outcomes[request] = kept
        outcomes |= {
            request: Outcome(FAILED, reason=failure_message(host.id, request, FORGOTTEN, cause="forgotten"))
            for request in dropped
        }
        until = self._core.clock.now() + FORGOTTEN_REPLY_NS
        self._expire()
        self._cached.update(
            (request, _CachedOutcome(host.id, type(host.agent), outcome, until))
            for request, outcome in outcomes.items()
        )
        self.recheck_callers(host.id)

    def _cached_outcome(self, request: bytes) -> _CachedOutcome | None:
        self._expire()
        return self._cached.get(request)

    def _expire(self) -> None:
        now = self._core.clock.now()
        while self._cached:
            request, oldest = next(iter(self._cached.items()))
            if request in self._waiting or (len(self._cached) <= REPLIES_MAX and oldest.until > now):
                break
            del self._cached[request]
        while self._sent:
            request, sent = next(iter(self._sent.items()))
            fits = len(self._sent) <= REPLIES_MAX and self._sent_bytes - sent.size <= REPLIES_BYTES_MAX
            if request in self._waiting or (fits and sent.until > now):
                break
            self._sent_bytes -= sent.size
            del self._sent[request]
            self._remove(sent.agent, request)

    def entered(self, effect: EnterTopology) -> None:
        if effect.first:
            self._cut = self._core.machine.newest_epoch
            ancestry = self._core.machine.ancestry
            self.reports_old_calls = ancestry is not None and ancestry.replies_unknown
            self.added(self._core.roster.hosts)
        self._running = True
        self._waking.clear()
        self._wake(self._waiting)

    def added(self, hosts: Sequence[AgentHost]) -> None:
        if self.reports_old_calls:
            self.delivered([delivery for host in hosts for delivery in host.unhandled()])

    def delivered(self, deliveries: Iterable[Delivery]) -> None:
        """Report calls that were accepted before the rollback, because they may already have been answered."""
        core = self._core
        for message, _ in deliveries:
            is_old = message.taken_in < core.machine.incarnation and message.source == OUTSIDE and message.is_call
            if is_old and message.id not in self._maybe_answered and len(self._maybe_answered) < ANSWERED_CALLS_MAX:
                self._maybe_answered.add(message.id)
                if not self._unreported:
                    asyncio.get_running_loop().call_soon(self._report_undone)
                self._unreported.append(AnsweredCall(core.id, 0, message.taken_in, 0, message.target, message.origin))

    def _report_undone(self) -> None:
        calls, self._unreported = self._unreported, []
        self.answered.add_undone(calls, self._core.clock.now())
        for line in undone_lines(calls):
            log.warning("%s", line)

    def cut(self, epoch: int) -> None:
        self._cuts[epoch] = self._ended
        self._ask_at = 0.0
        self._cut = epoch

    def committed(self, epoch: int) -> None:
        self._expire()
        saved = self._cuts.pop(epoch, 0)
        self._wake(self._unsaved)
        self._unsaved = {request: number for request, number in self._unsaved.items() if number > saved}
        self._logged = {request: logged for request, logged in self._logged.items() if logged[0] >= epoch}
        self._settle(epoch)

    def _settle(self, committed: int) -> None:
        if (ancestry := self._core.machine.ancestry) is not None:
            for line in undone_lines(self.answered.settle(ancestry, committed, self._core.clock.now())):
                log.warning("%s", line)

    def alerts(self) -> list[Alert]:
        return self.answered.alerts(self._core.clock.now())

    def dropped(self, epoch: int) -> None:
        self._cuts.pop(epoch, None)

    def halt(self) -> None:
        self._running = self.reports_old_calls = False
        self._halts += 1
        self._unsaved.clear()
        self._retried.clear()
        self._pinned.clear()
        self._cached.clear()
        self._sent.clear()
        self._sent_bytes = 0
        self._cuts.clear()
        self._logged.clear()
        self._maybe_answered.clear()
        self._settle(0)

    def stop(self) -> None:
        self._wake(self._waiting)

    def _wake(self, requests: Iterable[bytes]) -> None:
        for request in requests:
            for wakeup in self._waiting.get(request, ()):
                wakeup.set()


def _outcome(agent: str, answer: Answer) -> Outcome:
    if answer.reason:  # it was cancelled, or left out by a restore; a dead letter has no reply
        return Outcome(CANCELLED, reason=f"the call of {agent} was {answer.reason}")
    return Outcome(ANSWERED, answer)


def _stored_outcome(agent: str, location: ReplyLocation, block_data: bytes) -> Outcome:
    entry = location.decode(block_data)
    return _LOST if entry is None else _outcome(agent, entry[1])


def _waits_at(host: AgentHost, request: bytes) -> bool:
    is_queued = any(message.id == request and message.is_call for message, _ in host.unhandled())
    return is_queued or any(message.id == request for message in open_requests_at(host))

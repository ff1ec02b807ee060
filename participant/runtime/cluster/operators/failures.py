"""Tracks a participant's dead letters and stopped agents, and applies operators' decisions about them.

Like a turn, a retry, drop or resume changes the agent's state immediately, but a crash undoes it until it is in the
turn log or a committed epoch. So the response waits for that, and reports whether the change is durable.

A *sleeper* is an agent that was evicted from memory. Waking it loads its state from the store.
"""

from __future__ import annotations

import asyncio
import logging
import shlex
from typing import TYPE_CHECKING, Final, cast

from participant.agents.endings import overtaken
from participant.agents.failures import refused_outputs
from participant.agents.failures.policies import DeadLettered, Stopped
from participant.agents.mailbox import dead_letters
from participant.agents.mailbox.cancelling import CANCELLATION
from participant.agents.messaging.messages import encode_envelope
from participant.agents.persistence.code_digest import code_digest
from participant.events import AgentResumed, DeadLettersDropped, DeadLettersRetried
from participant.logs.turns.records import DecidedRecord, ResumedRecord, UndeliveredRecord
from participant.machine.events import EpochWanted, MessageIngested
from participant.runtime.base.part import Part
from protocol.agent_selection import AgentPattern
from protocol.control.alerts import DEAD_LETTERS, STOPPED, Alert, one_line
from protocol.control.tasks import CANCELLED
from protocol.epochs.course import PROGRAM
from protocol.epochs.dead_letters import Letter
from protocol.epochs.manifest import StopCause
from protocol.errors import ConfigError, Refused, describe
from protocol.history.records import COMMITTED, DROPPED, RETRIED
from protocol.limits import REASON_CHARS_MAX
from protocol.outputs.output import retried_id
from protocol.plain import Plain
from protocol.system.uptime import read_clocks

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.agents.versions.policy import MessageVersions
    from participant.machine.events import DeadLetter
    from participant.runtime.cluster.hosting.forgetting import Forgetting
    from participant.runtime.cluster.hosting.on_demand import OnDemand
    from participant.runtime.execution.outputs import OutputDelivery
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler
    from participant.runtime.execution.sleep.sleepers import Sleepers
    from participant.runtime.execution.turn_log.log import TurnLog
    from participant.runtime.shared.core import Core
    from participant.runtime.shared.event_stream import EventStream
    from participant.workflows.agent import WorkflowAgent
    from protocol.calls import LetterCause
    from protocol.control.operator_requests import ForgetMatching
    from protocol.envelope import Envelope
    from protocol.outputs.output import Output

log = logging.getLogger("cleancut.participant")

_REPORT_SECONDS: Final = 0.1
"""The delay before reporting a failure, so that many simultaneous failures share one heartbeat."""


class Decided(Plain, frozen=True, kw_only=True):
    """What a retry, a drop or a resume has done."""

    count: int
    """How many dead letters or agents it has changed."""
    durable: bool
    """Whether the change survives a crash. If False, no epoch contains it yet, and a rollback would revert it."""


class Failures(Part):
    def __init__(
        self,
        core: Core,
        *,
        scheduler: TurnScheduler,
        on_demand: OnDemand,
        sleepers: Sleepers,
        forgetting: Forgetting,
        output_delivery: OutputDelivery,
        turn_log: TurnLog | None,
        events: EventStream,
        versions: MessageVersions,
        say_who_waits: Callable[[], None],
    ) -> None:
        self._core = core
        self._scheduler = scheduler
        self._on_demand = on_demand
        self._sleepers = sleepers
        self._forgetting = forgetting
        self._output_delivery = output_delivery
        self._turn_log = turn_log
        self._events = events
        self._versions = versions
        self._send_heartbeat = say_who_waits
        """Sends a heartbeat at once."""
        self._running = False
        self._waiting: dict[asyncio.Future[bool], set[int]] = {}
        """Decisions that wait to be durable, each with the epochs whose cuts have it."""
        self._reporting: asyncio.TimerHandle | None = None
        self.count = 0
        """Dead letters since this process began."""

    def begin(self) -> None:
        """The agents start."""
        self._running = True
        self.added(self._core.roster.hosts)

    def added(self, hosts: Sequence[AgentHost]) -> None:
        """Resume stopped agents whose code has changed, and retry dead letters caused by a reverted rollout."""
        if not self._running:
            return  # The turn log is not ready yet. `begin` calls this again.
        for host in hosts:
            if host.dead_letters and not host.lacks_code:
                readable = [
                    letter.message.id for letter in host.dead_letters.all() if self._versions.should_retry(letter)
                ]
                if readable:
                    self._apply(host, readable, retry=True, by="")
            if not host.stopped or host.lacks_code:
                continue
            cause = host.stop_cause
            if cause is None or not (cause.full or cause.code == _code_of(host)):
                self._resume(host, "its code has changed")
            else:
                log.warning("agent %s is still stopped: %s", host.id, _stop_advice(host))

    # --- what fails ---------------------------------------------------------------------------------------------------

    def turn_failed(self, outcome: DeadLettered | Stopped) -> None:
        """Record a dead letter or a stopped agent."""
        host = self._core.roster.by_id[outcome.agent]
        turn_log = self._turn_log
        reason = one_line(outcome.reason, REASON_CHARS_MAX)
        if host.history is not None:
            dead = isinstance(outcome, DeadLettered)
            steps = (
                outcome.steps
                if isinstance(outcome, DeadLettered)
                else host.journals.get(outcome.message.turn_id, {}).values()
            )
            host.history.ended(
                host, outcome.message, "dead-letter" if dead else "stopped", reason, outcome.attempts, steps
            )
        if isinstance(outcome, DeadLettered):
            letter = Letter(
                outcome.message,
                reason,
                outcome.attempts,
                read_clocks().wall,
                outcome.at,
                overtaken.with_field_digests(host, outcome.message, outcome.steps),
                outcome.traceback,
                outcome.standing,
                outcome.cause,
            )
            if turn_log is not None:
                turn_log.dead_lettered(letter)
            self._keep(host, letter)
            return
        cause = StopCause(reason=reason, code=_code_of(host))
        dead_letters.stop(host, cause)
        if turn_log is not None:
            turn_log.stopped(outcome, cause, tuple(host.journals.get(outcome.message.turn_id, {}).values()))
        self._report_stopped(host, outcome)

    def undelivered(self, effect: DeadLetter) -> None:
        """Store an undeliverable message as a dead letter of its target if that is local, or else of its sender."""
        core = self._core
        message = effect.message[0]
        host = core.roster.get(message.target)
        if host is None and core.machine.router.is_here(message.target):
            host = self._on_demand.begin(message)
        if host is None:
            host = core.roster.get(message.source) or self._sleepers.wake(message.source)
            if host is None:
                log.error(
                    "dropped an undeliverable %a from the forgotten agent %s: %s",
                    message.type,
                    message.source,
                    effect.reason,
                )
                return
        else:
            # Another input with the same idempotency key owns this id, and the step and output ids derived from it.
            message = dead_letters.with_own_id(message)
        self.set_aside(host, message, effect.reason)

    def output_refused(self, output: Output, reason: str) -> None:
        """Keep an output as a dead letter of its agent, or of the holder of a forgotten agent's outputs."""
        message = refused_outputs.as_message(output)
        host = self._core.roster.by_id.get(output.agent)
        if host is not None:
            verdict = "may already have" if output.is_doubtful else "has refused"
            reason = one_line(f"sink {output.sink} {verdict} this output: {reason}", REASON_CHARS_MAX)
            self.set_aside(host, message, reason)

    def set_aside(self, host: AgentHost, message: Envelope, reason: str, cause: LetterCause = "") -> None:
        """Keep a message that is in no mailbox as a dead letter."""
        letter = Letter(message, reason, 0, read_clocks().wall, self._core.clock.now(), stored_cause=cause)
        self._log(UndeliveredRecord(host.id, letter))
        if host.history is not None:
            host.history.decided(host, message, "dead-letter", "", reason)
        self._keep(host, letter)

    def _keep(self, host: AgentHost, letter: Letter) -> None:
        was_stopped = host.stopped
        dead_letters.store_dead_letter(host, letter)
        if not host.forgotten:
            self._scheduler.queue.flag(host)
        self.count += 1
        event = dead_lettered(host, letter)
        if self._core.errors.is_new(log, logging.WARNING, host.id, "dead letters", letter.reason):
            log.warning(
                "agent %s: dead letter of type %a: %s. "
                "`cleancut dead-letters show %s` shows details and how to retry it",
                host.id,
                letter.message.type,
                letter.reason,
                event.id,
            )
        self._events.publish(event)
        if len(host.dead_letters) == 1:
            self._report_soon()
        if host.stopped and not was_stopped:
            reason = stop_reason(host)
            self._report_stopped(
                host, Stopped(agent=host.id, message=event.message, reason=reason, attempts=0, at=event.at)
            )

    def _report_stopped(self, host: AgentHost, event: Stopped) -> None:
        if self._core.errors.is_new(log, logging.ERROR, host.id, "stopped agents", event.reason):
            log.error("agent %s has stopped: %s", host.id, _stop_advice(host))
        self._events.publish(event)
        self._report_soon()

    def _report_soon(self) -> None:
        """Send an early heartbeat, so that `status` agrees with what was just logged."""
        if self._reporting is None:
            self._reporting = asyncio.get_running_loop().call_later(_REPORT_SECONDS, self._report)

    def _report(self) -> None:
        self._reporting = None
        self._send_heartbeat()

    # --- looking ------------------------------------------------------------------------------------------------------

    def alerts(self) -> Iterator[Alert]:
        scheduler = self._scheduler
        hosts: Iterable[AgentHost] = self._core.roster.hosts
        if scheduler.running:
            hosts = (*scheduler.flagged(), *self._forgetting.with_dead_letters())
        for host in hosts:
            if host.stopped:
                yield Alert(kind=STOPPED, agent=host.id, detail=stop_reason(host))
            if host.dead_letters:
                newest = host.dead_letters.newest
                detail = f"{newest.message.type} from {newest.message.source}: {newest.reason}"
                yield Alert(kind=DEAD_LETTERS, agent=host.id, count=len(host.dead_letters), detail=detail)

    def statistics(self) -> dict[str, int]:
        return {"dead_letters": self.count}

    def describe_dead_letter(self, agent: str, message: bytes) -> str:
        """Explain to a sender that its repeated input is a dead letter. Returns "" if it is not one."""
        host = self._core.roster.get(agent)
        letter = None if host is None else host.dead_letters.get(message)
        if letter is None:
            return ""
        return (
            f"this input is a dead letter of {agent} ({letter.reason}). The same token does not try it again; "
            f"`cleancut dead-letters retry {message.hex()}` does"
        )

    def find(self, ids: Iterable[str] | None = None, agent: str = "") -> list[tuple[AgentHost, Letter]]:
        """Dead letters here, each agent's oldest first. None for `ids`, and "" for `agent`, mean all.

        Raises:
            Refused: The agents are not running, so their state does not count.
        """
        self.require_running()
        wanted = None if ids is None else frozenset((ids,) if isinstance(ids, str) else ids)
        return [
            (host, letter)
            for host in self._core.roster.work.busy()
            if not agent or host.id == agent
            for letter in host.dead_letters.all()
            if wanted is None or letter.message.id.hex() in wanted
        ]

    def is_cancelled(self, letter: Letter) -> bool:
        """Whether a dead letter would only clean up if it were retried."""
        controls = self._scheduler.controls
        is_marked = any(step.position == CANCELLATION for step in letter.steps)
        return is_marked or (controls is not None and controls.mode_of(letter.message) == CANCELLED)

    def find_to_retry(self, ids: Iterable[str] | None, agent: str) -> list[tuple[AgentHost, Letter]]:
        """As `find`, but an output in doubt must be named by its id, because retrying it may repeat it."""
        letters = self.find(ids, agent)
        if ids is not None:
            return letters
        return [(host, letter) for host, letter in letters if not refused_outputs.is_doubtful(letter.message)]

    # --- deciding -----------------------------------------------------------------------------------------------------

    async def decide(
        self,
        letters: list[tuple[AgentHost, Letter]],
        *,
        retry: bool,
        seconds: float,
        by: str = PROGRAM,
        standing: Mapping[str, Sequence[str]] | None = None,
    ) -> Decided:
        """Retry or drop the result of `find`, and wait up to `seconds` for the decision to be durable.

        `standing` has, by id, the actions of sagas that a drop may leave.
        """
        self._require_not_leaving()
        by_host: dict[AgentHost, list[bytes]] = {}
        for host, letter in letters:
            self._require_not_moving(host.id)
            # These raise before anything has changed.
            if retry and host.forgotten:
                _refused_output(host, letter)
            if not retry:
                dead_letters.require_confirmed(letter, standing or {})
            by_host.setdefault(host, []).append(letter.message.id)
        for host, identities in by_host.items():
            self._apply(host, identities, retry=retry, by=by)
        return Decided(count=len(letters), durable=not letters or await self.durable(seconds))

    def amend(self, host: AgentHost, letter: Letter) -> None:
        """Replace the journal of a dead letter."""
        self._require_not_leaving()
        self._require_not_moving(host.id)
        # Replay stores the letter of this record in place of the one with the same id, as is done here.
        self._log(UndeliveredRecord(host.id, letter))
        host.dead_letters.add(letter)
        host.touch()

    def _apply(self, host: AgentHost, identities: list[bytes], *, retry: bool, by: str) -> None:
        was_stopped = host.stopped
        event = DeadLettersRetried if retry else DeadLettersDropped
        self._events.publish(event(agent=host.id, ids=tuple(identity.hex() for identity in identities)))
        log.info("agent %s: %d dead letters are %s", host.id, len(identities), "retried" if retry else "dropped")
        for identity in identities:
            if host.forgotten:
                self._decide_without_agent(host, identity, retry=retry)
                continue
            if retry and self._retry_from_point(host, identity, by):
                continue
            if not retry and (letter := host.dead_letters.get(identity)) is not None:
                self._scheduler.calls.notices.dropping(host, letter)
                if host.steps is not None:
                    host.steps.dead_letter_dropped(host, letter.message.turn_id)
                self._end_workflow(host, letter)
            self._log(DecidedRecord(host.id, identity, retry))
            if host.history is not None and (letter := host.dead_letters.get(identity)) is not None:
                host.history.decided(host, letter.message, RETRIED if retry else DROPPED, by)
            if retry:
                self._retry(host, identity)
            else:
                dead_letters.drop(host, identity)
        if retry and host.forgotten and self._turn_log is None:
            self._want_epoch()  # The outputs wait for one, and no turn reports them.
        if was_stopped and not host.stopped:
            self._announce_resumed(host, "it has room for dead letters again")

    def _end_workflow(self, host: AgentHost, dropped: Letter) -> None:
        """Have a workflow save an outcome for a dropped run. Otherwise its name would run again, with all its steps."""
        if not host.agent.__cleancut_fallback__:
            return
        notice = cast("WorkflowAgent", host.agent).notice_of_drop(dropped)
        if notice is None:
            return
        # This record puts a message into the mailbox. It precedes that of the drop, so no crash leaves only the drop.
        letter = Letter(notice, reason="", attempts=0, at=0)
        self._log(DecidedRecord(host.id, notice.id, retried=True, rejected=letter))
        self._scheduler.mailboxes.deliver((dead_letters.retry_rejected(host, letter),))

    def _decide_without_agent(self, holder: AgentHost, identity: bytes, *, retry: bool) -> None:
        """Retry or drop a forgotten agent's refused output. There is no agent whose turn could emit it."""
        letter = holder.dead_letters.get(identity)
        assert letter is not None, "it was found just now"
        if retry:
            output = _refused_output(holder, letter)
            if self._turn_log is not None:
                self._turn_log.emitted(holder.id, output)
            self._output_delivery.emitted(holder, [output])
        self._forgetting.drop_dead_letter(holder, identity)

    def _retry_from_point(self, host: AgentHost, identity: bytes, by: str) -> bool:
        """Retry a dead letter from before its last commit. Returns False if there is no retry point for that."""
        dead = host.dead_letters.get(identity)
        # A message that runs first would delete the retry point.
        if dead is None or not host.agent.__cleancut_retry_points__ or host.mailbox:
            return False
        from participant.agents.calls import retry_point

        point = retry_point.saved_by(host.state, dead.message)
        if point is None or point.message.target != host.id:
            return False
        letter = Letter(point.message, reason="", attempts=0, at=0, steps=point.steps)
        self._log(DecidedRecord(host.id, identity, retried=True, rejected=letter))
        if host.history is not None:
            # The turn after the commit will not run again, so it must not keep its task failed.
            host.history.decided(host, dead.message, COMMITTED, by)
            host.history.decided(host, point.message, RETRIED, by)
        self._scheduler.mailboxes.deliver((dead_letters.retry_rejected(host, letter),))
        return True

    def _retry(self, host: AgentHost, identity: bytes) -> None:
        delivery = dead_letters.retry(host, identity)
        assert delivery is not None, "it was found just now"
        if delivery[0].target == host.id:
            self._scheduler.calls.notices.retrying(delivery[0])
            # Bypass the router, which would drop input with an idempotency key as a duplicate.
            self._scheduler.mailboxes.deliver((delivery,))
        else:
            self._core.feed(MessageIngested(delivery))

    def retry_rejected(self, host: AgentHost, request: bytes) -> bool:
        """Run a rejected call again from the agent's retry point. Returns False if it has none for this call."""
        from participant.agents.calls import retry_point

        point = retry_point.load(host.state)
        if point is None or point.message.id != request or point.message.target != host.id:
            return False
        machine = self._core.machine
        if not self._running or machine.leaving or machine.suspending or host.id in self._scheduler.blocker.held:
            return False
        letter = Letter(point.message, reason="", attempts=0, at=0, steps=point.steps)
        self._log(DecidedRecord(host.id, request, retried=True, rejected=letter))
        if host.history is not None:
            host.history.decided(host, point.message, RETRIED, "", "its caller has repeated the token")
        machine.inputs.remove_reply(request, host.id)
        self._scheduler.mailboxes.deliver((dead_letters.retry_rejected(host, letter),))
        if self._turn_log is None:
            self._want_epoch()
        self._core.wake()
        return True

    async def resume(self, agent: str, *, seconds: float, by: str = PROGRAM) -> Decided:
        self.require_running()
        self._require_not_leaving()
        host = self._core.roster.get(agent)
        if agent in self._sleepers.asleep:
            return Decided(count=0, durable=True)
        if host is None:
            raise Refused("no-agent", f"{self._core.id} does not host {agent[:200]!a}")
        self._require_not_moving(agent)
        if not host.stopped:
            return Decided(count=0, durable=True)
        if host.dead_letters.full:
            raise Refused("cannot-resume", f"{agent} stays stopped: {dead_letters.FULL.reason}")
        self.restore_captured(host)
        self._resume(host, "it was requested", by)
        return Decided(count=1, durable=await self.durable(seconds))

    def restore_captured(self, host: AgentHost) -> None:
        """Undo what an interrupted turn, or a failed ``restore()``, has left in an agent that captures its state."""
        if host.capture_cell is None:
            return
        try:
            host.capture_cell.restore_agent()
        except Exception as error:
            reason = f"its restore() failed: {one_line(describe(error))}"
            if not host.stopped:
                now = self._core.clock.now()
                host.stopped = True
                self.turn_failed(Stopped(agent=host.id, message=host.mailbox[0][0], reason=reason, attempts=0, at=now))
            raise Refused("cannot-resume", f"{host.id} stays stopped: {reason}") from error

    async def forget(self, agent: str, *, seconds: float) -> Decided:
        self.require_running()
        self._require_not_leaving()
        if agent not in self._core.machine.router.shards:
            raise Refused("no-agent", f"{self._core.id} does not host {agent[:200]!a} on demand")
        self._require_not_moving(agent)
        # Also wait if there is none: it may have been forgotten a moment ago.
        return Decided(count=int(self._forgetting.forget_now(agent)), durable=await self.durable(seconds))

    async def forget_matching(self, request: ForgetMatching, *, seconds: float) -> tuple[list[str], str]:
        """Durably forget one page of `Forgetting.matching`, and return it."""
        self.require_running()
        self._require_not_leaving()
        agents, after = self._forgetting.matching(AgentPattern(request.pattern), request.after)
        if request.ended_ago_ms is not None:
            agents = await self._forgetting.ended_workflows(agents, request.ended_ago_ms / 1000)
            self.require_running()
            self._require_not_leaving()
        if request.dry_run:
            return agents, after
        for agent in agents:
            self._require_not_moving(agent)
        for agent in agents:
            self._forgetting.forget_now(agent)
        # The last page waits even if it is empty, because an earlier request may have timed out.
        if (agents or not after) and not await self.durable(seconds):
            raise Refused("not-running", f"a crash of {self._core.id} could still bring the agents back; try again")
        return agents, after

    def _resume(self, host: AgentHost, reason: str, by: str = "") -> None:
        if host.history is not None and host.mailbox:
            host.history.decided(host, host.mailbox[0][0], RETRIED, by, "" if by else reason)
        self.start_again(host, reason)

    def start_again(self, host: AgentHost, reason: str) -> None:
        """Let a stopped agent begin turns again."""
        self._log(ResumedRecord(host.id))
        dead_letters.resume(host)
        self._announce_resumed(host, reason)

    def _announce_resumed(self, host: AgentHost, reason: str) -> None:
        log.warning("agent %s is restarting: %s", host.id, reason)
        self._events.publish(AgentResumed(agent=host.id, reason=reason))
        self._scheduler.reschedule(host.id)

    def _log(self, record: UndeliveredRecord | DecidedRecord | ResumedRecord) -> None:
        if self._turn_log is not None:
            self._turn_log.add(record)

    def require_decidable(self, agent: str) -> None:
        """Raise `Refused` unless a decision about this agent would last."""
        self.require_running()
        self._require_not_leaving()
        self._require_not_moving(agent)

    def require_running(self) -> None:
        """Raise `Refused` unless the agents are running."""
        if not self._running:
            raise Refused("not-running", f"the agents of {self._core.id} are not running")

    def _require_not_moving(self, agent: str) -> None:
        if agent in self._scheduler.blocker.held:
            raise Refused("not-running", f"{agent} is moving to another host; try again in a moment")

    def _require_not_leaving(self) -> None:
        if self._core.machine.leaving or self._core.machine.suspending:
            raise Refused("not-running", f"{self._core.id} is leaving the cluster")

    # --- until it is durable ------------------------------------------------------------------------------------------

    async def durable(self, seconds: float) -> bool:
        """Wait until no crash undoes what was decided so far. False: the time is over, or the agents were halted."""
        self._core.wake()
        if seconds <= 0:
            return False
        outcome: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._waiting[outcome] = set()
        try:
            async with asyncio.timeout(seconds):
                if self._turn_log is not None:
                    await self._turn_log.covered()
                    return not outcome.done() or outcome.result()
                self._want_epoch()
                return await outcome
        except TimeoutError:
            return False
        finally:
            del self._waiting[outcome]

    def _want_epoch(self) -> None:
        self._core.feed(EpochWanted(reason="to keep a decision about dead letters or an agent"))

    def cut(self, epoch: int) -> None:
        for epochs in self._waiting.values():
            epochs.add(epoch)

    def committed(self, epoch: int) -> None:
        for outcome, epochs in self._waiting.items():
            if epoch in epochs and not outcome.done():
                outcome.set_result(True)

    def dropped(self, epoch: int) -> None:
        if any(epoch in epochs for epochs in self._waiting.values()):
            # Deferred, because the state machine is not reentrant.
            asyncio.get_running_loop().call_soon(self._want_epoch)

    def halt(self) -> None:
        self._running = False
        for outcome in self._waiting:
            if not outcome.done():
                outcome.set_result(False)

    def stop(self) -> None:
        self.halt()
        if self._reporting is not None:
            self._reporting.cancel()


def _refused_output(holder: AgentHost, letter: Letter) -> tuple[bytes, str, bytes]:
    """Return the id, sink and payload of the output in a dead letter. Raises `Refused` if its sink is gone."""
    try:
        refused = refused_outputs.decode(holder.sinks, letter.message.body)
    except ConfigError as error:
        raise Refused("bad-value", f"an output of {holder.id} cannot be retried: {error}") from None
    return retried_id(refused.id), refused.sink, bytes(refused.payload)


def dead_lettered(host: AgentHost, letter: Letter) -> DeadLettered:
    """A dead letter as users see it."""
    return DeadLettered(
        agent=host.id,
        message=letter.message,
        data=encode_envelope(letter.message),
        reason=letter.reason,
        attempts=letter.attempts,
        at=letter.instant,
        steps=letter.steps,
        traceback=letter.traceback,
        cause=letter.cause,
    )


def stop_reason(host: AgentHost) -> str:
    """Why an agent has stopped."""
    return "its handler failed" if host.stop_cause is None else host.stop_cause.reason


def _code_of(host: AgentHost) -> str:
    cls: type = type(host.agent)
    return code_digest(cls)


def _stop_advice(host: AgentHost) -> str:
    if host.stop_cause is not None and host.stop_cause.full:
        return stop_reason(host)
    command = f"cleancut agent resume {shlex.quote(host.id)}"
    return f"{stop_reason(host)}. It starts again with changed code, or with `{command}`"

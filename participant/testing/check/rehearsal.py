"""Replays open turns against their records for ``cleancut check``, with the real scheduler and step runner.

There is no participant, so no message or output is sent, and the effect ledger is an in-memory copy. A step without a
recorded outcome never runs (`participant.testing.check.assumptions`).
"""

from __future__ import annotations

import asyncio
import contextvars
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, cast

from participant.agents.mailbox.cancelling import later_turns
from participant.agents.messaging.messages import RESERVED_PREFIX
from participant.agents.replay.binding import Moment
from participant.agents.replay.earlier import read_earlier
from participant.agents.replay.history import Standing
from participant.agents.steps.interrupted import GRAPH_BEGINS
from participant.agents.steps.rules import StepCall
from participant.agents.steps.spec import spec_of
from participant.effects.backend import MemoryEffects
from participant.effects.entries import Entry, Kind, State, plain_name, step_around
from participant.runtime.base.clock import LoopClock
from participant.runtime.base.tasks import TaskSet
from participant.runtime.execution.calls.call_environment import CallEnvironment
from participant.runtime.execution.calls.replacements import has_sends
from participant.runtime.execution.replay.patches import missing_patches, recorded_answers
from participant.runtime.execution.replay.run import existing_run, run_of
from participant.runtime.execution.scheduling.held_messages import HeldMessages
from participant.runtime.execution.scheduling.scheduler import TurnScheduler
from participant.runtime.execution.steps.runner import StepRunner
from participant.runtime.shared.user_code.hooks import Hooks
from participant.testing.check.assumptions import Assumptions, NoSteps
from protocol.control.blocked_turns import without_particulars
from protocol.envelope import MIGRATION_TYPE, Envelope
from protocol.errors import is_changed_call
from protocol.outputs.output import FencingToken
from protocol.restore.ancestry import Ancestry, identity_of

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Sequence

    from participant.agents.context import Context
    from participant.agents.failures.policies import DeadLettered, RetryAfter, Stopped
    from participant.agents.hosting.host import AgentHost
    from participant.effects.parked import Parked
    from participant.runtime.shared.program import Program
    from participant.testing.check.report import Report
    from protocol.epochs.journal import Position
    from protocol.epochs.manifest import Manifest

UNDONE_AFTER_COMMIT: Final = "what its open turn did after its next commit, before a rollback"
_POLL_SECONDS: Final = 0.01
_IDLE_POLLS: Final = 5
"""A turn that is idle for this many consecutive polls is considered blocked."""
_EXTRA_POLLS: Final = 100
"""Polls for which to watch a turn that is past its records and still running its own code."""


class _AnySink:
    def __contains__(self, name: object) -> bool:
        return True


class _NoOtherAgents:
    """The `AgentLoader` of a rehearsal, whose agents are all in memory from start to end."""

    def load_target(self, _message: Envelope) -> None:
        return None

    def load_admitted(self, _agent: str) -> None:
        return None

    def evict_soon(self, _host: object) -> None:
        pass

    def loading_count(self) -> int:
        return 0

    def forget(self, _host: AgentHost) -> None:
        return None


class _AtTheCut(CallEnvironment):
    """Continues wall time from the epoch's cut. Otherwise all open calls of an old epoch would time out."""

    def __init__(self, clock: LoopClock, cut: int, report: Report, assumptions: Assumptions) -> None:
        super().__init__(clock)
        self._assumptions = assumptions
        self._cut = cut
        self._report = report

    def patch_answered(self, agent: str, name: str, *, is_new: bool) -> None:
        self._report.patch_answered(agent, name, is_new=is_new)

    def step_edited(self, agent: str, step: str) -> None:
        if step == Kind.QUESTION:
            advice = "If it is another question, put it under ctx.patched"
            self._report.add("warning", agent, f"a question has another text now, and keeps its answer. {advice}")
            return
        self._report.add(
            "warning",
            agent,
            f"step {plain_name(step)} has other arguments now. It keeps its recorded result, and does not run again. "
            "If it is another action, such as another payment, put it under ctx.patched",
        )

    def is_read(self, request: Envelope, message: type) -> bool:
        handler = self._assumptions.note_request(request, message)
        return handler is not None and handler.read_only

    def wall(self) -> int:
        return self._cut + self._clock.now()


class Rehearsal:
    """Replays the mailboxes of a batch of agents, as the listener of their scheduler and step runner."""

    def __init__(
        self,
        hosts: Sequence[AgentHost],
        entries: Iterable[Entry],
        unread: Container[str],
        manifest: Manifest,
        ancestry: Ancestry,
        report: Report,
        *,
        program: Program,
        of_dead_letters: bool,
        run_nodes: bool,
    ) -> None:
        self._unread = unread
        """Agents whose effect ledger is not among the entries."""
        self._hosts = {host.id: host for host in hosts}
        self._attempts = {
            message.id: message.attempts for host in hosts for message, _ in host.mailbox if message.version
        }
        """The messages that are tried, and how often they had failed."""
        self._manifest = manifest
        self._ancestry = ancestry
        self._report = report
        self._refused = report.refused
        self._no_steps = NoSteps(run_nodes=run_nodes)
        self._assumptions = Assumptions(self._no_steps, program.classes)
        self._of_dead_letters = of_dead_letters
        self._with_later_state = {host.id for host in hosts if of_dead_letters and _has_later_state(host)}
        self._events_seen: dict[str, int] = {}
        self._reported: set[str] = set()
        self._errors: dict[str, BaseException] = {}
        """By agent: the error of the attempt whose outcome is reported next."""
        self._crash = cast("BaseException | None", None)
        self._context = contextvars.copy_context()
        self._tasks = TaskSet(self.effects_failed)
        clock = LoopClock()
        ledger = MemoryEffects()
        ledger.ledger.entries.update((entry.token, entry) for entry in entries)
        self._entries = ledger.ledger.entries
        self._steps = StepRunner(
            ledger,
            hosts,
            cluster=lambda: identity_of(ancestry, manifest.cluster),
            fence=lambda: FencingToken("check", ancestry.incarnation, 1),
            epoch=lambda: manifest.epoch,
            clock=clock,
            listener=self,
            hooks=Hooks([self._no_steps]),
        )
        self._scheduler = TurnScheduler(
            clock=clock,
            listener=self,
            loader=_NoOtherAgents(),
            environment=_AtTheCut(clock, manifest.started_at, report, self._assumptions),
            tasks=self._tasks,
            steps=self._steps,
            on_error=self._errors.__setitem__,
        )
        HeldMessages(program.versions, self._scheduler, clock, self._pass)
        for host in hosts:
            host.sinks = _AnySink()
            host.emit_refusal = ""
            host.check_target = None
            host.history = None

    async def run(self, seconds: float) -> None:
        """Run until each agent has done its turns or can do no more, and report what has come of it."""
        loop = asyncio.get_running_loop()
        scheduler = self._scheduler
        pending = dict.fromkeys(self._hosts.values(), (0, 0))
        deadline = loop.time() + seconds
        remaining = _remaining_work(pending)
        withdrawn_before = self._withdrawn_questions()
        scheduler.added(list(pending))
        self._steps.rollbacks.rolled_back(self._manifest.epoch, self._ancestry)
        scheduler.start()
        try:
            while pending:
                await asyncio.sleep(_POLL_SECONDS)
                if self._crash is not None:
                    raise self._crash
                working = scheduler.working_agents().difference(self._no_steps.reached)
                # The turns share one thread, so a turn is not late while the batch still advances.
                if (still_remaining := _remaining_work(pending)) != remaining:
                    remaining = still_remaining
                    deadline = loop.time() + seconds
                late = loop.time() > deadline
                for host, (idle_polls, extra_polls) in list(pending.items()):
                    unseen = self._unseen(host)
                    idle = host.turn is not None and host.id not in working and not self._is_replaying(host)
                    next_idle = idle_polls + 1 if idle else 0
                    next_extra = 0 if unseen else extra_polls + 1
                    pending[host] = next_idle, next_extra
                    if host.hold_reason and host.version_hold is not None:
                        mismatch = host.version_hold.mismatch
                        self._report.needs_patch |= bool(mismatch.edited_version)
                        reason = mismatch.problem if mismatch.edited_version else mismatch.reason
                        self._add("problem", host.id, f"it would wait for other code: {reason}", mismatch.difference)
                        del pending[host]
                    elif host.stopped or not any(message.id in self._attempts for message, _ in host.unhandled()):
                        del pending[host]
                    elif idle and idle_polls and not late and self._assume_results(host):
                        pending[host] = 0, 0
                    elif late or (idle and idle_polls >= _IDLE_POLLS) or _is_past_records(host, unseen, extra_polls):
                        self._report_blocked(host, unseen or _undone_after_commit(host), seconds if late else 0)
                        del pending[host]
            for agent in self._hosts.keys() - self._reported:
                if assumed := self._assumptions.of(agent):
                    advice = "If the real result can change the later steps, use ctx.patched"
                    self._add("warning", agent, f"its turn was replayed as if {assumed}. {advice}")
            self._report_reworded(self._withdrawn_questions() - withdrawn_before)
            self._note_replayed_steps()
        finally:
            scheduler.stop()
            self._steps.stop()
            await self._tasks.close()
            await scheduler.close()
            await self._steps.close()

    def _is_replaying(self, host: AgentHost) -> bool:
        """Whether a turn has received a recorded event lately. It can while another of its tasks is at a new step."""
        run = None if host.turn is None else existing_run(host.turn.context)
        if run is None or run.sequencer.history is None:
            return False
        has_advanced = self._events_seen.get(host.id, 0) != run.history.at
        self._events_seen[host.id] = run.history.at
        return has_advanced or run.sequencer.is_delivering

    def _note_replayed_steps(self) -> None:
        for host in self._hosts.values():
            run = None if host.turn is None else existing_run(host.turn.context)
            for record in () if run is None else run.calls_made():
                if record.traits.standing is not Standing.UNKNOWN:
                    step = host.id.partition("/")[0], plain_name(record.position[1])
                    self._report.replayed_steps[step] = record.traits

    def _withdrawn_questions(self) -> set[str]:
        return {token for token, entry in self._entries.items() if entry.state is State.WITHDRAWN}

    def _report_reworded(self, withdrawn: set[str]) -> None:
        agents = {self._entries[token].assignments[-1].agent for token in withdrawn}
        for host in self._hosts.values():
            if host.id in agents and host.questions:
                text = "its open question would be asked again with a new token. An answer to the old one is refused"
                self._add("warning", host.id, text)

    def _assume_results(self, host: AgentHost) -> bool:
        """Let a turn get past added calls if records lie behind them. Return whether it continues."""
        if host.turn is None or host.in_lifecycle_turn:
            return False
        context = host.turn.context
        history = None if context.run is None else context.run.sequencer.history
        if history is None or not (history.ahead or self._unseen_records(host, context)):
            return False
        return self._assumptions.unblock(host.id, self._scheduler, partial(_hides_records, context))

    def _add(
        self, level: Literal["problem", "untried", "warning"], agent: str, text: str, difference: str = ""
    ) -> None:
        self._reported.add(agent)
        if level != "warning" and (assumed := self._assumptions.of(agent)):
            level = "untried"  # the real result may lead elsewhere
            text = f"if {assumed}, {text}"
        if self._of_dead_letters:
            # A deploy does not run a dead letter, so only a certain conflict with its records counts against it.
            if level == "problem" and agent in self._with_later_state:
                level = "warning"
                text += ". The cause may be that later messages have changed the agent's state"
            elif level == "untried":
                level = "warning"
            text = f"after a retry of its dead letter, {text}"
        cause = f"{difference} {self._of_dead_letters}" if difference else without_particulars(text, agent)
        self._report.add(level, agent, text, cause)

    def _unseen(self, host: AgentHost) -> str:
        """Describe what is still unchecked for an agent, or return "" if its turn has reached all its records."""
        if host.turn is None:
            return "its open turn"
        if host.in_lifecycle_turn and host.migrating:
            return "its migration"
        others = (
            message for message, _ in host.unhandled() if message.id != host.turn.envelope.id and not _is_own(message)
        )
        behind = (
            "an open turn that comes after this one" if any(message.id in self._attempts for message in others) else ""
        )
        if host.in_lifecycle_turn:
            return behind
        return self._unseen_records(host, host.turn.context) or behind

    def _unseen_records(self, host: AgentHost, context: Context) -> str:
        run = existing_run(context)
        if run is None or run.sequencer.history is None:
            recorded = host.journals.get(context.turn_id) or (
                host.undone_effects and host.undone_effects.of_turn(context.turn_id)
            )
            return "the records of its open turn" if recorded else ""
        for call in self._no_steps.reached.get(host.id, ()):
            if _hides_records(context, call):
                return f"what is recorded inside of the step {plain_name(call.name)}"
        for _, operation in run.open_calls():
            node = operation.call
            # A node that is replayed has no run of its own until its first step.
            if isinstance(node, StepCall) and node.claim and not node.has_steps and _hides_records(context, node):
                return f"what is recorded inside of the step {plain_name(node.name)}"
        for inner in run.step_runs:
            if unseen := self._unseen_records(host, inner.context):
                return unseen
        if effect := run.omissions.unreached_after_edit():
            return f"its open turn has not reached the recorded {effect}"
        if run.workflow is not None and run.workflow.guard.is_unproven:
            return "its open turn has not reached the wait that was open"
        unmatched = run.records.matcher.unmatched
        is_at_new_step = host.id in self._no_steps.reached
        for (kind, name, *_), record in unmatched.items():
            has_begun = run.records.was_started(record.position) or record.position in run.history.errors
            if run.workflow is not None and kind == Kind.STEP and not has_begun:
                continue  # a held run may have wanted it
            if run.workflow is not None and run.workflow.guard.edits.is_unneeded_answer(record.position):
                continue
            # A deploy may remove a harmless step. A framework's steps depend on each other, so there they count.
            is_optional = kind == Kind.STEP and run.records.is_harmless(record)
            if not is_optional or (is_at_new_step and context.is_conversation):
                shown = self._question_at(context, record.position) if kind == Kind.QUESTION else plain_name(name)
                return f"its open turn has not reached the recorded {kind} {shown}".rstrip()
        if run.exact is not None and run.exact.script is not None and (line := run.exact.script.next_line()):
            return f"its open turn has not reached the recorded {line.name}"
        has_started = bool(run.sequencer.calls_started)
        return "the rest of its open turn's records" if not has_started and run.records.is_behind(0) else ""

    def _question_at(self, context: Context, position: Position) -> str:
        answered = context.host.journals.get(context.turn_id, {}).get(position)
        record = answered or self._entries.get(run_of(context).records.earlier.tokens.get(position, ""))
        return "" if record is None else record.shown

    def _report_blocked(self, host: AgentHost, unseen: str, seconds: float) -> None:
        host.stopped = True
        if host.turn is not None:
            # A loop that commits may have an answer for a line that this run has not reached again.
            for name, is_new in recorded_answers(host.turn.context).items():
                self._report.patch_answered(host.id, name, is_new=is_new)
            run = existing_run(host.turn.context)
            if unseen and run is not None and run.sequencer.history is not None:
                self._report.needs_patch |= any(run.unreached.steps(Moment.COMMIT))
                is_waiting = not (seconds or self._no_steps.reached.get(host.id))
                if has_sends(run.context) and is_waiting and (effect := run.omissions.unreached_after_edit()):
                    self._report.needs_patch = True
                    problem = f"its open turn omits the recorded {effect}, and would stop before a send can repeat it"
                    self._add("problem", host.id, problem)
                    return
        reached = self._no_steps.reached.get(host.id)
        if reached and not unseen and host.id in self._unread:
            what = f"what is recorded of the step {plain_name(reached[-1].name)}"
            self._add("untried", host.id, f"{what}: its effect ledger is not available; see --effects")
        if not unseen:
            return
        level: Literal["problem", "untried"] = "untried"
        if reached:
            why = f"needs the function of the step {plain_name(reached[-1].name)}, which is not called"
            if spec_of(reached[-1].function).is_node:
                why += ". If your nodes act only through tools and steps, pass --run-nodes"
            elif host.turn is not None and reached[-1].nesting_id in run_of(host.turn.context).nested.parent_ids:
                why += ". If it acts only through the steps inside it, pass --run-nodes"
            else:
                why += " here. It will run after the deploy; to keep it out of open turns, use ctx.patched"
        elif seconds:
            why = f"did not reach that point within {seconds:g} s"
        elif host.turn is not None and _has_skipped_saved_step(host):
            fate = "parked"
            if (exact := run_of(host.turn.context).exact) is not None and exact.is_behind:
                level, fate = "problem", "held"
            why = f"waits without a side effect that it had made before the epoch, and can be {fate} after that wait"
            if patches := missing_patches(run_of(host.turn.context).records):
                why += f". It has taken the new branch of ctx.patched({patches[0]!r}), so keep that branch"
        else:
            # The effect ledger is read later than the epoch, so it can have steps from beyond a wait.
            why = (
                "waits for another agent, a person or a timer. If it has continued since the epoch, "
                "run `cleancut epoch trigger`, and check again"
            )
        self._add(level, host.id, f"{unseen}: {host.turn.handler_name if host.turn else 'it'} {why}")

    def _ended(self, agent: str, message: Envelope) -> bool:
        """Stop an agent whose turn did not commit, and return whether to report that."""
        host = self._hosts[cast("Any", agent)]
        counts = message.id in self._attempts and not host.stopped
        host.stopped = True
        return counts

    def _raised(self, agent: str, message: Envelope, reason: str) -> None:
        if not self._ended(agent, message):
            return
        what = f"its open turn over {message.type}"
        has_diverged = is_changed_call(self._errors.pop(agent, None))
        if _is_own(message):
            what = "its migration" if message.type == MIGRATION_TYPE else message.type.replace(RESERVED_PREFIX, "on_")
        elif self._attempts[message.id] and not has_diverged:
            self._add("untried", agent, f"{what} has failed with the old code too, and now fails with: {reason}")
            return
        self._report.needs_patch |= has_diverged
        was_blocked = self._report.refused != self._refused
        is_inconclusive = was_blocked or (self._of_dead_letters and not has_diverged)
        self._add("untried" if is_inconclusive else "problem", agent, f"{what} fails: {reason}")

    # --- listening ----------------------------------------------------------------------------------------------------

    def turn_parked(self, outcome: Parked) -> None:
        """Report a diverged turn. A step in doubt is not a finding, since it would be in doubt with any code."""
        if self._ended(outcome.agent, outcome.message) and outcome.cause == "diverged":
            # The advice on settling is left out, because the real turn is not parked yet.
            reason = ". ".join(filter(None, (outcome.why, outcome.edit)))
            self._report.needs_patch = True
            self._add("problem", outcome.agent, f"its open turn would wait for a decision: {reason}")

    def turn_failed(self, outcome: DeadLettered | Stopped) -> None:
        self._raised(outcome.agent, outcome.message, outcome.reason)

    def turn_to_retry(self, message: Envelope, outcome: RetryAfter) -> None:
        self._raised(message.target, message, outcome.reason)

    def wake(self) -> None:
        asyncio.get_running_loop().call_soon(self._tick, context=self._context)

    def _tick(self) -> None:
        try:
            if self._scheduler.run():
                self.wake()
        except BaseException as error:  # noqa: BLE001 - `run` raises it
            self.effects_failed(error)

    def effects_failed(self, error: BaseException) -> None:
        """Save a fatal error for `run` to raise: a bug in Cleancut, or a handler that exits the process."""
        self._crash = error

    def _pass(self, *_anything: object, **_more: object) -> None:
        """Ignore the event, since a replay has no external effects."""

    turn_committed = epoch_wanted = outputs_emitted = question_asked = step_settled = _pass


def _has_later_state(host: AgentHost) -> bool:
    """Whether an agent has handled other messages since the calls of a waiting one were recorded."""
    for message, _ in host.mailbox:
        _, history, _ = read_earlier(message.id, host.journals.get(message.id, {}), [], 0, host.history_digest)
        recorded = {call.traits.history_digest for call in history.calls}
        recorded.update(request.history_digest for request in history.requests.values())
        if recorded and host.history_digest not in recorded:
            return True
    return False


def _remaining_work(hosts: Iterable[AgentHost]) -> list[int]:
    """Return, for each unfinished agent, how many recorded events its turn has yet to get. -1: it has not begun."""
    runs = (None if host.turn is None else existing_run(host.turn.context) for host in hosts)
    return [-1 if run is None or run.sequencer.history is None else len(run.history.ahead) for run in runs]


def _is_past_records(host: AgentHost, unseen: str, extra_polls: int) -> bool:
    return not unseen and extra_polls >= _EXTRA_POLLS and not _undone_after_commit(host)


def _undone_after_commit(host: AgentHost) -> str:
    """Describe the records that a message has made after a later ``ctx.commit()``, before a rollback. "" if none.

    This derives hundreds of ids, so it is asked only when a turn is about to be reported.
    """
    undone = host.undone_effects
    if undone is None or host.turn is None or host.in_lifecycle_turn:
        return ""
    has_records = any(undone.of_turn(turn_id) for turn_id in later_turns(host, host.turn.envelope))
    return UNDONE_AFTER_COMMIT if has_records else ""


def _has_skipped_saved_step(host: AgentHost) -> bool:
    """Whether an unreached side effect is in the epoch itself, so that a newer epoch would not help."""
    run = None if host.turn is None else existing_run(host.turn.context)
    if run is None or run.sequencer.history is None:
        return False
    return any(record.position in run.records.journal for record in run.unreached.steps(Moment.COMMIT))


def _hides_records(context: Context, call: StepCall) -> bool:
    """Whether a step that is not called has records inside it, with which the new code may disagree."""
    nested = run_of(context).nested
    if not spec_of(call.function).is_node or not call.claim:
        return call.reruns_if_outdated or call.nesting_id in nested.parent_ids
    if call.nesting_id not in nested.parent_ids:
        return False
    # A node that was interrupted in its first model request has no result yet on which anything could depend.
    summary = nested.summary_for(call.nesting_id)
    if summary.has_called or call.nesting_id in summary.acts:
        return True
    finished = [step.name for step in context.host.journals.get(context.turn_id, {}).values() if step.kind == Kind.STEP]
    finished += [entry.name for entry in nested.entries if entry.ended or entry.token in nested.parent_ids]
    return any(step_around(name) == call.nesting_id and plain_name(name) != GRAPH_BEGINS for name in finished)


def _is_own(message: Envelope) -> bool:
    return message.type.startswith(RESERVED_PREFIX)

"""Decides when a mid-handler `Context.commit` takes place. `participant.agents.hosting.turn` performs it.

Rules:
    * A commit waits until the turn's other steps, questions, calls and sleeps have finished and its tasks are idle. It
      therefore happens at the same point in every run. Tasks that request a commit meanwhile share it.
    * A handler that restarted after a crash may reach the commit that began this turn. If it has done nothing by then,
      and an earlier run continued from there, the commit is skipped.
    * So is the commit after a repeated side effect (`participant.agents.replay.before_commit`). If that would change
      the state or send something a second time, the attempt fails.
    * Any other commit that would leave an *unmatched* step (one that an earlier run finished and this run has not
      reached) parks the turn for an operator, since the next turn could repeat that step.
    * A commit fails the turn if it may apply a change twice, or forget a step that a crash would
      repeat.
    * During a handover the handler stays blocked in its commit, so that no step is interrupted. A cancelled handler
      runs to completion, since it would not run again.

A *lane* is the handler or one of its asyncio tasks, with a name that stays the same on replay.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
from functools import partial
from typing import TYPE_CHECKING, Protocol

from participant.agents.replay.binding import Moment
from participant.agents.steps.rules import Parking
from participant.runtime.execution.calls.replacements import ReplacementGuard, has_sends
from participant.runtime.execution.replay import script_ends
from participant.runtime.execution.replay.run import HandlerRun, run_of
from participant.runtime.execution.steps import given_up
from participant.runtime.shared.user_code.exits import contained
from participant.state.held import has_changed
from participant.state.warn_once import warn_once
from protocol import checks
from protocol.errors import LocalProtocolError
from protocol.limits import COMMIT_WAIT_WARNING_SECONDS

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.agents.replay.history import RecordedCall
    from participant.runtime.execution.steps.dispatch import Dispatcher
    from protocol.epochs.journal import Position

log = logging.getLogger("cleancut.participant.turns")


class Scheduler(Protocol):
    """What commits need of `participant.runtime.execution.scheduling.scheduler.TurnScheduler`."""

    def commit_so_far(self, host: AgentHost, *, progress: bool) -> None:
        """Commit an agent's turn, and begin its next one."""
        ...

    def holds_back(self, host: AgentHost) -> bool:
        """Whether the agent is currently barred from starting a turn."""
        ...


class _Unsaved(Exception):
    """The agent's workspaces must be saved first. The commit is then retried once the turn is idle again."""

    def __init__(self, saving: Awaitable[None]) -> None:
        self.saving = saving


class _PendingCommit:
    """The commit that some tasks of a turn wait for."""

    __slots__ = ("lanes", "passed", "waiters")

    def __init__(self, passed: set[Position]) -> None:
        self.lanes: set[str] = set()
        self.passed = passed
        """Unmatched steps that were checked, and do not block the commit."""
        self.waiters: list[asyncio.Future[list[RecordedCall]]] = []
        """Each resolves to the unmatched steps, or to an empty list once the commit is done."""


class Commits:
    """The commits of one participant's handlers. `steps` is None if it has no effect ledger."""

    def __init__(self, scheduler: Scheduler, steps: Dispatcher | None) -> None:
        self._scheduler = scheduler
        self._steps = steps
        self._replacements = ReplacementGuard(steps)
        self._pending: dict[HandlerRun, _PendingCommit] = {}
        self.blocked: dict[asyncio.Future[None], AgentHost] = {}
        """Handlers that have committed, and are blocked because their agent may not start a turn."""

    async def commit(self, context: Context) -> None:
        context.check_open()
        host = context.host
        passed = set["Position"]()
        run = run_of(context)
        # A restarted handler may be passing a commit that it has made before, on the way to its records.
        is_replayed = _has_restarted(context, run) and not _has_changes(host, context, run)
        if run.exact is not None and not is_replayed:
            await script_ends.before(context, "commit")
        # A handler that has restarted after a commit gets the more specific errors below.
        if has_sends(context) and (context.has_read_committed or not run.restarted):
            await self._replacements.before_sends(context)
        with run.cancelling.preparing_commit():
            await given_up.before_commit(context)
            if context.sends:
                await run.store.record_beginning()
        while True:
            try:
                unmatched = await self._with_files(context, run, passed)
                if not unmatched or self._steps is None:
                    break
                await self._steps.check_commit(host, context, unmatched)
            except Parking as parking:
                run.park(parking)
                raise
            if context.run is not run:
                break  # another task has committed first
            passed.update(record.position for record in unmatched)
        if self._scheduler.holds_back(host) and not context.closed and not run.cancelled:
            future: asyncio.Future[None] = run.sequencer.loop.create_future()
            self.blocked[future] = host
            try:
                await future
            finally:
                del self.blocked[future]

    def unblock(self) -> None:
        """Unblock the handlers whose agents may start turns again, or whose turns were abandoned."""
        for future, host in self.blocked.items():
            if not future.done() and (host.turn is None or not self._scheduler.holds_back(host)):
                future.set_result(None)

    async def _with_files(self, context: Context, run: HandlerRun, passed: set[Position]) -> list[RecordedCall]:
        while True:
            try:
                return await self._commit_when_idle(context, run, passed)
            except _Unsaved as unsaved:
                await asyncio.shield(unsaved.saving)

    async def _commit_when_idle(self, context: Context, run: HandlerRun, passed: set[Position]) -> list[RecordedCall]:
        run.cancel_if_over()
        run.store.load()
        sequencer = run.sequencer
        pending = self._pending.get(run) or self._pending.setdefault(run, _PendingCommit(passed))
        future: asyncio.Future[list[RecordedCall]] = sequencer.loop.create_future()
        pending.waiters.append(future)
        pending.lanes.add(context.current_lane().name)
        sequencer.request_commit(partial(self._on_idle, context, run))
        timer = None
        if sequencer.calls or sequencer.unmatched or len(sequencer.tasks) > 1:
            timer = sequencer.loop.call_later(
                COMMIT_WAIT_WARNING_SECONDS, _warn_slow_commit, context, run, context=contextvars.Context()
            )
        try:
            return await future
        finally:
            if timer is not None:
                timer.cancel()
            pending.waiters.remove(future)
            if not pending.waiters and self._pending.get(run) is pending:
                del self._pending[run]
                sequencer.withdraw_commit()

    def _on_idle(self, context: Context, run: HandlerRun) -> None:
        """Attempt the pending commit. Called when the turn is idle or over."""
        pending = self._pending.pop(run, None)
        waiters = [] if pending is None else [future for future in pending.waiters if not future.done()]
        if pending is None or not waiters:
            return
        try:
            run.cancel_if_over()
            unmatched = self._commit_unless_unmatched(context, run, pending)
        except asyncio.CancelledError:
            for future in waiters:
                future.cancel()
        except (Exception, SystemExit) as error:  # noqa: BLE001 - the agent's own code may encode its state
            for future in waiters:
                future.set_exception(contained(error) if isinstance(error, SystemExit) else error)
        else:
            for future in waiters:
                future.set_result(unmatched)

    def _commit_unless_unmatched(
        self, context: Context, run: HandlerRun, pending: _PendingCommit
    ) -> list[RecordedCall]:
        host = context.host
        assert host.turn is not None, "the context is open"
        if context.forgets:
            raise LocalProtocolError(
                f"agent {host.id}: ctx.commit() after ctx.forget(), which ends the agent; call ctx.forget() after the "
                "last commit"
            )
        if run.restarted is not None and run.restarted.error is not None:
            raise run.restarted.error
        if run.restarted is not None and run.restarted.repeated:
            if _has_pending_changes(host, context):
                cause = f"{run.restarted.repeated} was done before ctx.commit(), which would apply its changes again"
                raise run.restarted.stop(run, cause)
            run.restarted.repeated = ""
            return []
        restarted = _has_restarted(context, run)
        behind = run.records.is_behind(run.sequencer.calls_started)
        nothing_done = (behind or host.turn.failed_before or context.attempt > 1) and not _has_changes(
            host, context, run
        )
        if restarted and behind and nothing_done:
            return []
        if run.restarted is not None and not _has_pending_changes(host, context) and run.restarted.skips_commit(run):
            return []
        moment = Moment.RESTARTED_COMMIT if restarted else Moment.COMMIT
        unmatched = [record for record in run.unreached.steps(moment) if record.position not in pending.passed]
        if not unmatched or self._steps is None:
            _check_other_tasks(context, run, pending.lanes)
            # An adapter's conversation keeps its own position, and also commits when it fails halfway.
            if not context.is_conversation:
                run.omissions.fail_if_branch_changed()
            if restarted and not (run.cancelled or context.is_conversation):
                _check_restarted_changes(context)
            is_repeating = run.restarted is not None and run.restarted.has_passed_records(run)
            commit = partial(self._scheduler.commit_so_far, host, progress=not (behind or nothing_done or is_repeating))
            if host.files is None:
                commit()
            elif (saving := host.files.manager.commit_if_saved(context, commit)) is not None:
                raise _Unsaved(saving)
            return []
        return unmatched


def _has_restarted(context: Context, run: HandlerRun) -> bool:
    """Whether the handler may repeat what precedes a commit. A workflow knows from its state where to continue."""
    return context.commit_count > 0 and not (run.follows_commit or context.is_workflow)


def _has_changes(host: AgentHost, context: Context, run: HandlerRun) -> bool:
    """Whether there is anything to commit."""
    return bool(run.sequencer.calls_started) or _has_pending_changes(host, context)


def _has_pending_changes(host: AgentHost, context: Context) -> bool:
    return bool(context.sends or context.timers or context.outputs) or has_changed(host.state)


def _check_restarted_changes(context: Context) -> None:
    """Report a restarted handler that may have made a committed change again. A loop's next round looks the same."""
    if not context.has_read_committed and _has_pending_changes(context.host, context):
        context.report_mistake(
            checks.REPEATED_COMMIT,
            f"agent {context.self_id} has restarted from the top of its handler, and ctx.commit() may apply its "
            "changes a second time. Put what happens once under `if not ctx.committed:`. If the state holds the "
            "position of a loop, read ctx.committed once to say so. Then retry the message",
        )


def _check_other_tasks(context: Context, run: HandlerRun, committing: set[str]) -> None:
    """Report a task that is between two steps. Waiting for it could deadlock, since it may wait for this task."""
    steps = [record for record in run.history.calls if record.position[0] == "step" and not record.traits.repeatable]
    if not steps:
        return
    lanes = run.sequencer.busy_lanes() - committing
    for record in steps:
        _, name, _, key = record.position
        if record.traits.lane not in lanes or key or run.records.is_harmless(record):
            continue
        mistake = (
            f"an agent of kind {context.self_id.partition('/')[0]} commits while another task of its turn is still "
            f"running after step {name}. Unless the state records that this step ran, a crash repeats "
            "it. Commit after the other tasks have finished. For later messages, it is enough to give the step a key="
        )
        if run.cancelled:
            warn_once(mistake)  # a cancelled turn does not start its steps again
        else:
            context.report_mistake(checks.COMMIT_BESIDE_TASK, mistake)
        return


def _warn_slow_commit(context: Context, run: HandlerRun) -> None:
    if waits := sorted({f"{kind} {name}".strip() for kind, name, *_ in run.sequencer.calls}):
        log.warning(
            "agent %s: ctx.commit() waits until the rest of its turn has ended: %s",
            context.self_id,
            ", ".join(waits[:5]),
        )

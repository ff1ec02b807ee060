"""Chooses the moment of a `Context.commit`. `participant.agents.hosting.turn` has what happens then.

Rules:
    * A commit waits until the turn's other steps, questions, calls and sleeps have ended, and its tasks have come to rest.
      So it falls at the same place in each run (P11). Tasks that ask meanwhile share one commit.
    * A handler that has started from its top may come to the commit that began this turn. If it has done nothing by then,
      and an earlier run has gone on from there, that commit is not made again.
    * Any other commit that would leave a finished step behind parks the turn, since the next turn could repeat the step.
    * While the agent is being handed over, the handler stays in its commit. So no step is cut off. A cancelled one goes on to
      its end, since it would not run again.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
from functools import partial
from typing import TYPE_CHECKING, Protocol, cast

from participant.agents.steps.rules import Parking
from participant.runtime.execution.replay.run import run_of
from participant.runtime.shared.user_code.exits import contained
from participant.state.held import has_changed
from participant.state.warn_once import warn_once
from protocol.errors import LocalProtocolError
from protocol.limits import COMMIT_WAIT_TOLD_SECONDS

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.agents.replay.history import Made
    from participant.runtime.execution.replay.run import Run
    from participant.runtime.execution.steps.dispatch import Dispatcher
    from protocol.epochs.journal import Position

log = logging.getLogger("cleancut.participant.turns")


class Scheduler(Protocol):
    """What commits need of `participant.runtime.execution.turns.scheduler.TurnScheduler`."""

    def commit_so_far(self, host: AgentHost, *, progress: bool) -> None:
        """Commit an agent's turn, and begin its next one."""
        ...

    def holds_back(self, host: AgentHost) -> bool:
        """Whether the agent may begin no turn now."""
        ...


class _Unsaved(Exception):
    """The agent's workspaces are saved first. Then the turn must come to rest again."""

    def __init__(self, saving: Awaitable[None]) -> None:
        self.saving = saving


class _Wanted:
    """The commit that some tasks of a turn wait for."""

    __slots__ = ("lanes", "passed", "waiters")

    def __init__(self, passed: set[Position]) -> None:
        self.lanes: set[str] = set()
        self.passed = passed
        """Steps that are left over, and hold up no commit."""
        self.waiters: list[asyncio.Future[list[Made]]] = []
        """Each gets the steps that are left over; none: the commit is made."""


class Commits:
    """The commits of one participant's handlers. `steps` is None if it has no effect ledger."""

    def __init__(self, scheduler: Scheduler, steps: Dispatcher | None) -> None:
        self._scheduler = scheduler
        self._steps = steps
        self._wanted: dict[Run, _Wanted] = {}
        self.resting: dict[asyncio.Future[None], AgentHost] = {}
        """Handlers that have committed, and whose agents may begin no turn now."""

    async def commit(self, context: Context) -> None:
        context.check_open()
        host, passed = cast("AgentHost", context.host), set["Position"]()
        run = run_of(context)
        if context.sends:
            await run.record_beginning()
        while (left := await self._with_files(context, run, passed)) and self._steps is not None:
            try:
                await self._steps.check_commit(host, context, left)
            except Parking as parking:
                run.park(parking)
                raise
            if context.run is not run:
                break  # another task has come through first
            passed.update(made.position for made in left)
        if self._scheduler.holds_back(host) and not context.closed and not run.cancelled:
            future: asyncio.Future[None] = run.order.loop.create_future()
            self.resting[future] = host
            try:
                await future
            finally:
                del self.resting[future]

    def go_on(self) -> None:
        """Let the handlers go on whose agents may begin turns again, or whose turns were abandoned."""
        for future, host in self.resting.items():
            if not future.done() and (host.turn is None or not self._scheduler.holds_back(host)):
                future.set_result(None)

    async def _with_files(self, context: Context, run: Run, passed: set[Position]) -> list[Made]:
        while True:
            try:
                return await self._at_rest(context, run, passed)
            except _Unsaved as unsaved:
                await asyncio.shield(unsaved.saving)

    async def _at_rest(self, context: Context, run: Run, passed: set[Position]) -> list[Made]:
        run.cancel_if_over()
        run.read()
        order = run.order
        wanted = self._wanted.get(run) or self._wanted.setdefault(run, _Wanted(passed))
        future: asyncio.Future[list[Made]] = order.loop.create_future()
        wanted.waiters.append(future)
        wanted.lanes.add(context.current_lane().name)
        order.at_rest = partial(self._now, context, run)
        if (task := asyncio.current_task()) is not None:
            order.add_task(task)
        order.changed()
        timer = None
        if order.calls or order.unplaced or len(order.tasks) > 1:
            timer = order.loop.call_later(COMMIT_WAIT_TOLD_SECONDS, _tell, context, run, context=contextvars.Context())
        try:
            return await future
        finally:
            if timer is not None:
                timer.cancel()
            wanted.waiters.remove(future)
            if not wanted.waiters and self._wanted.get(run) is wanted:
                del self._wanted[run]
                order.at_rest = None

    def _now(self, context: Context, run: Run) -> None:
        """The turn has come to rest, or is over."""
        wanted = self._wanted.pop(run, None)
        waiters = [] if wanted is None else [future for future in wanted.waiters if not future.done()]
        if wanted is None or not waiters:
            return
        try:
            run.cancel_if_over()
            left = self._commit_unless_left(context, run, wanted)
        except asyncio.CancelledError:
            for future in waiters:
                future.cancel()
        except (Exception, SystemExit) as error:  # noqa: BLE001 - the agent's own code may encode its state
            for future in waiters:
                future.set_exception(contained(error) if isinstance(error, SystemExit) else error)
        else:
            for future in waiters:
                future.set_result(left)

    def _commit_unless_left(self, context: Context, run: Run, wanted: _Wanted) -> list[Made]:
        host = cast("AgentHost", context.host)
        assert host.turn is not None, "the context is open"
        if context.forgets:
            raise LocalProtocolError(
                f"agent {host.id}: ctx.commit() after ctx.forget(), which ends the agent; call that after the last commit"
            )
        from_top, behind = context.committed > 0 and not run.follows, run.is_behind()
        idle = (behind or host.turn.failed_before or context.attempt > 1) and not _has_done(host, context, run)
        if from_top and behind and idle:
            return []
        left = [made for made in run.left_over(after_failures=from_top) if made.position not in wanted.passed]
        if not left or self._steps is None:
            _warn_if_half_way(context, run, wanted.lanes)
            commit = partial(self._scheduler.commit_so_far, host, progress=not (behind or idle))
            if host.files is None:
                commit()
            elif (saving := host.files.manager.commit_if_saved(context, commit)) is not None:
                raise _Unsaved(saving)
            return []
        return left


def _has_done(host: AgentHost, context: Context, run: Run) -> bool:
    """Whether there is anything to commit."""
    return bool(run.order.begun or context.sends or context.timers or context.outputs) or has_changed(host.state)


def _warn_if_half_way(context: Context, run: Run, committing: set[str]) -> None:
    """Another task may be between two of its steps. To wait for it could take for ever, as it may wait for this one."""
    steps = [made for made in run.trail.calls if made.position[0] == "step" and not made.traits.repeatable]
    lanes = run.order.lanes_at_work() - committing if steps else ()
    if made := next((made for made in steps if made.traits.lane in lanes), None):
        warn_once(
            f"an agent {context.self_id.partition('/')[0]} commits while another task of its turn is still at work after "
            f"step {made.position[1]}. Unless the state says that this step was done, a crash has it done again. Commit "
            "when the other tasks have ended"
        )


def _tell(context: Context, run: Run) -> None:
    if waits := sorted({f"{kind} {name}".strip() for kind, name, *_ in run.order.calls}):
        log.warning(
            "agent %s: ctx.commit() waits until the rest of its turn has ended: %s",
            context.self_id,
            ", ".join(waits[:5]),
        )

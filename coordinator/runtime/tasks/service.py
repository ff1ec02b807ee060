"""Serves task handles at the leader, for the HTTP routes and for requests on control connections.

A pause or cancellation is one ledger entry, whatever the size of the task. The leader's state machine sends it to all
participants, which apply it to each message of the task when they meet it.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec

from coordinator.runtime.tasks.bulk import BulkActions
from coordinator.runtime.tasks.controls import Controls
from coordinator.runtime.tasks.detector import Detector, Verdict
from coordinator.runtime.tasks.members import NO_MEMBERS, Coordinator, has_pending, probe
from coordinator.runtime.tasks.recorded import read_recorded
from coordinator.runtime.tasks.resumes import Resumes
from coordinator.runtime.tasks.timers import TaskTimers
from coordinator.runtime.tasks.view import TaskView
from protocol.control.messages import AskTasks, TaskAnswered
from protocol.control.operator_requests import ProbeTasks
from protocol.control.tasks import CANCELLED, PAUSED, RESUMED, BulkResult, TaskAction, TaskMode, TaskRequest, TaskStatus
from protocol.epochs.course import PROGRAM
from protocol.errors import Refused, describe
from protocol.limits import TASK_REQUESTS_MAX, TOKEN_CHARS_MAX
from protocol.offline.task_census import Remaining

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from protocol.ports import ObjectStore

log = logging.getLogger("cleancut.tasks")

_MODES: Final[dict[str, TaskMode]] = {"pause": PAUSED, "resume": RESUMED, "cancel": CANCELLED}
_CONFIRM_SECONDS: Final = 5.0
"""How long a request other than ``wait`` waits for an epoch. Without one, the task counts as running."""
_VIEWS_AT_ONCE: Final = 8


class TaskService:
    """The task handles of one coordinator. `spawn` runs a coroutine until the coordinator closes."""

    def __init__(
        self,
        coordinator: Coordinator,
        store: ObjectStore,
        spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
    ) -> None:
        self._coordinator = coordinator
        self._ledger = coordinator.leader.ledger
        self._store = store
        self._spawn = spawn
        self._detector = Detector(coordinator, store, spawn)
        self._resumes = Resumes(coordinator)
        self._viewing = asyncio.Semaphore(_VIEWS_AT_ONCE)
        self._requests: dict[int, dict[int, asyncio.Task[None]]] = {}
        """Requests of participants, by connection and number."""
        self._open = 0
        self._controls = Controls(coordinator, self._detector, spawn)
        self.timers = TaskTimers(coordinator, store, self._detector)
        self.bulk = BulkActions(coordinator, store, self._detector, self._controls, self.timers)
        self._committed = 0

    async def handle(
        self,
        token: str,
        action: TaskAction,
        *,
        seconds: float | None = None,
        wait_id: str = "",
        progress: bool = True,
        by: str = PROGRAM,
        exists: bool = False,
        authorize: Callable[[TaskView], None] | None = None,
        agent: str = "",
        until: dict[str, int] | None = None,
    ) -> TaskStatus:
        """Carry out an action, and return the task's status after it.

        Args:
            token: The task's token.
            action: What to do.
            seconds: The time limit of ``wait``, after which the status is returned as it is.
            wait_id: Joins successive polls into one ``wait``.
            progress: If False, a ``wait`` that times out may leave out all but the token and ``finished``.
            by: The requester, for the record.
            exists: The requester has started the task.
            authorize: Raises unless the requester may act on the task.
            agent: Limits a pause or cancellation to this agent.
            until: See `RetryPhase.until`.

        Raises:
            Refused: ``no-task``, ``task-cancelled``, ``needs-confirmation``, ``full``, or a transient error.
        """
        if not (0 < len(token) <= TOKEN_CHARS_MAX and token.isprintable()):
            raise _no_task(token)
        if self._open >= TASK_REQUESTS_MAX:
            raise Refused("busy", f"{TASK_REQUESTS_MAX} requests about tasks are open; try again")
        self._open += 1
        try:
            # Counting a large task takes time, during which it would keep running. One message is evidence enough.
            if action in _MODES and authorize is None and await self._has_work(token):
                await self._set_mode(token, _MODES[action], by, agent)
                return self._status(await self._progress(token))
            if action == "wait" and authorize is None and self._detector.is_interrupted(token, wait_id):
                return await self._continue_wait(token, seconds, wait_id, progress=progress)
            if action == "status" and authorize is None:
                view = await self._progress(token)
            else:
                view = await self._view(token)
            if action != "wait" or (authorize is not None and not view.exists):
                view = await self._confirm(view)
                self._require_task(view)
            if authorize is not None:
                authorize(view)
            if action in {"retry", "retry-confirmed"}:
                return await self._retry(token, by, confirmed=action == "retry-confirmed", until=until)
            if action == "wait":
                first = view
                view = await self._wait(view, seconds, wait_id)
                was_seen = first.exists and first.answers.incarnation == view.answers.incarnation
                if not (exists or was_seen):
                    self._require_task(view)
            elif action in _MODES and self._applies(_MODES[action], view):
                await self._set_mode(token, _MODES[action], by, agent)
                view = await self._progress(token, view.verdict)
            elif authorize is not None and has_pending(view.answers, token):
                view = await self._progress(token)
            return self._status(view)
        finally:
            self._open -= 1

    # --- observing ----------------------------------------------------------------------------------------------------

    async def _progress(self, token: str, verdict: Verdict | None = None) -> TaskView:
        """Observe a task for its counts. It may lack a root, so it must not be used for authorization."""
        return await self._view(token, verdict, history_first=await self._has_work(token))

    async def _view(
        self, token: str, verdict: Verdict | None = None, *, agent: str = "", history_first: bool = False
    ) -> TaskView:
        """Ask the members, and read the history.

        A turn that ends between the two is seen twice, or with `history_first` not at all. A view without pending work
        may decide how the task has ended, so it never misses a turn.
        """
        async with self._viewing:
            earlier = await read_recorded(self._coordinator, self._store, token) if history_first else None
            answers = await probe(self._coordinator, ProbeTasks(tokens=(token,), details=True, agent=agent))
            view = None if earlier is None else TaskView(token, answers, earlier, verdict)
            if view is None or not has_pending(answers, token) or not (view.roots or view.recorded.turns):
                view = TaskView(token, answers, await read_recorded(self._coordinator, self._store, token), verdict)
        if not self._coordinator.leader.leading:
            raise Refused("not-leader", "the leader has changed; try again")
        if answers.incarnation != self._ledger.state.incarnation:
            view.verdict = None
        if not self._ledger.state.topology.members:
            # All have left, so the last epoch has everything, and no further one can be taken.
            await self._confirm_by_last_epoch(view)
            if not view.finished:
                view.unanswered.append(NO_MEMBERS)
        if self._detector.read_failure and not view.finished:
            view.unanswered.append(self._detector.read_failure)
        return view

    def _status(self, view: TaskView) -> TaskStatus:
        status = view.status(self._ledger.state.tasks.get(view.token))
        behind = [limit for part in view.parts for limit in part.limits]
        status.limits = self._coordinator.leader.limit_waits(view.token, self._coordinator.now(), behind)
        return status

    def _require_task(self, view: TaskView) -> None:
        if not view.finished or view.exists or view.token in self._ledger.state.tasks:
            return
        if view.unanswered:
            raise Refused("not-found-yet", f"task {view.token!a} was not found, but {view.unanswered[0]}")
        raise _no_task(view.token)

    async def _wait(self, view: TaskView, seconds: float | None, wait_id: str) -> TaskView:
        deadline = None if seconds is None else asyncio.get_running_loop().time() + seconds
        view = await self._confirm_locally(view)
        # A member that has not answered may know of a failure, which decides between "done" and "failed".
        while not (view.finished and view.quiet):
            try:
                async with asyncio.timeout_at(deadline):
                    if not view.quiet and self._ledger.policy.durability == "turn" and view.may_be_local:
                        await self._detector.wait(view.token, until="quiet")
                        view = await self._confirm_locally(await self._view(view.token))
                        continue
                    verdict = await self._detector.wait(view.token, wait_id=wait_id)
            except TimeoutError:
                view = await self._progress(view.token)
                await self._confirm_by_last_epoch(view)
                break
            view = await self._view(view.token, verdict)
        return view

    async def _continue_wait(self, token: str, seconds: float | None, wait_id: str, *, progress: bool) -> TaskStatus:
        """Serve a later poll of a wait. The first has found the task unfinished, so it is counted only at the end."""
        deadline = None if seconds is None else asyncio.get_running_loop().time() + seconds
        while True:
            try:
                async with asyncio.timeout_at(deadline):
                    verdict = await self._detector.wait(token, wait_id=wait_id)
            except TimeoutError:
                if not progress and await self._has_work(token):
                    return TaskStatus(token=token, state="running", substate="running")
                view = await self._progress(token)
                await self._confirm_by_last_epoch(view)
                break
            view = await self._view(token, verdict)
            if view.finished and view.quiet:
                break
        self._require_task(view)
        return self._status(view)

    async def _confirm(self, view: TaskView) -> TaskView:
        """If no member has work of a task, find out whether it has finished, in the cheapest way."""
        view = await self._confirm_locally(view)
        await self._confirm_by_last_epoch(view)
        if view.quiet and view.answers.reports and not view.finished:
            with suppress(TimeoutError):
                async with asyncio.timeout(_CONFIRM_SECONDS):
                    verdict = await self._detector.wait(view.token, until="answer")
                return await self._view(view.token, verdict)
        return view

    async def _confirm_locally(self, view: TaskView) -> TaskView:
        """Decide without an epoch, if the task never left its agent and the turn log has its last turn."""
        if not (view.quiet and view.recorded.local and self._ledger.policy.durability == "turn"):
            return view
        if any(report.sending for report in view.answers.reports):
            return view  # an input with the same token may be on its way to another agent
        # The history is read again after the host has answered, so that it includes the last turn.
        later = await self._view(view.token, agent=view.recorded.roots[0])
        settled = any(report.settled for report in later.answers.reports)
        unchanged = view.answers.topology == self._ledger.state.topology.version
        if settled and unchanged and later.recorded.local and len(later.parts) <= 1 and not later.unanswered:
            later.verdict = Verdict(view.answers.incarnation, 0, Remaining())
        return later

    async def _confirm_by_last_epoch(self, view: TaskView) -> None:
        """Decide on the newest epoch, if the history shows that it has all turns of the task."""
        epoch = self._ledger.epochs.get(self._ledger.lineage.recovery_epoch)
        lacking = view.recorded.last_epoch
        if view.finished or not view.quiet or view.unanswered:
            return
        if epoch is None or lacking is None or epoch.epoch <= lacking:
            return
        counts = await self._detector.count(epoch, [view.token])
        # Dead letters that have disappeared since the cut may have been retried.
        if counts is not None and (counts[view.token].dead_letters == view.retryable or not view.answers.reports):
            view.verdict = Verdict(self._ledger.state.incarnation, epoch.epoch, counts[view.token])

    # --- controlling --------------------------------------------------------------------------------------------------

    def _applies(self, mode: TaskMode, view: TaskView) -> bool:
        """Whether a pause, resume or cancellation has any effect on this task."""
        if not view.finished or view.token in self._ledger.state.tasks:
            return True
        return mode == CANCELLED and view.has_dead_letters_to_cancel

    async def _has_work(self, token: str) -> bool:
        return has_pending(await probe(self._coordinator, ProbeTasks(tokens=(token,))), token)

    async def _set_mode(self, token: str, mode: TaskMode, by: str, agent: str) -> None:
        if mode == RESUMED:
            await self._resumes.wait_until_safe(token)
        await self._controls.set_mode((token,), mode, by, agent)

    async def _retry(self, token: str, by: str, *, confirmed: bool, until: dict[str, int] | None) -> TaskStatus:
        control = self._ledger.state.tasks.get(token)
        if control is not None and control.cancels_all:
            remedy = (
                "`cleancut dead-letters retry` lets its dead letters clean up. A new token would repeat all its work"
            )
            raise Refused("task-cancelled", f"task {token!a} is cancelled; {remedy}")
        result = BulkResult()
        await self.bulk.wait_for_handovers()
        await self.bulk.retry((token,), by, result, confirmed=confirmed, until=until)
        if result.skipped:
            raise Refused("needs-confirmation", result.skipped[token])
        status = self._status(await self._progress(token))
        status.retried = result.retried
        status.unanswered = list(dict.fromkeys((*status.unanswered, *result.unanswered)))
        return status

    def ledger_changed(self) -> None:
        """React to an applied entry: examine a new epoch, and take up open cancellations."""
        state = self._ledger.state
        if state.committed != self._committed:
            self._committed = state.committed
            self._detector.wake()
        self._controls.follow_cancellations()

    # --- requests on control connections ------------------------------------------------------------------------------

    def asked(self, connection: int, message: AskTasks) -> None:
        """Start and withdraw requests of a participant."""
        requests = self._requests.setdefault(connection, {})
        for request in message.requests:
            if request.number not in requests:
                requests[request.number] = self._spawn(self._serve(connection, message.session, request))
        for number in message.withdrawn:
            if number in requests:
                requests.pop(number).cancel()

    def connection_lost(self, connection: int) -> None:
        """Drop the requests of a connection. The participant repeats them on its next one."""
        for task in self._requests.pop(connection, {}).values():
            task.cancel()

    async def _serve(self, connection: int, session: int, request: TaskRequest) -> None:
        try:
            result: TaskStatus | BulkResult
            if request.selection is not None:
                result = await self.bulk.run(request.action, request.selection, PROGRAM)
            else:
                result = await self.handle(
                    request.token, request.action, seconds=request.seconds, exists=request.exists
                )
            answer = TaskAnswered(session=session, request=request.number, status=msgspec.json.encode(result))
        except Refused as error:
            answer = TaskAnswered(session=session, request=request.number, code=error.code, sentence=str(error))
        except Exception as error:
            # The request is repeated at the next leader, so a crash here would end every coordinator in turn.
            log.exception("the %s request for task %a failed", request.action, request.token[:200])
            answer = TaskAnswered(session=session, request=request.number, code="internal", sentence=describe(error))
        self._requests.get(connection, {}).pop(request.number, None)
        self._coordinator.hub.answer_task(connection, answer)


def _no_task(token: str) -> Refused:
    why = "the token is wrong, or the task has ended and the history does not have it"
    return Refused("no-task", f"there is no task {token[:200]!a}: {why}. `cleancut task list` shows the tasks")

"""Routes that wait for a task and control it. The leader serves them (`coordinator.runtime.tasks.service`).

A scoped access token acts on a task if it may call every agent at which the task started. If it is bound to one
agent, it pauses and cancels only that agent's part.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from coordinator.runtime.api.previews import DECISION_BYTES_MAX, read_seen, require_unchanged
from coordinator.runtime.api.replies import wait_wanted
from coordinator.runtime.http.access import caller_of
from coordinator.runtime.http.errors import ApiError, json_answer, query_flag, read_large_object, read_object
from coordinator.runtime.http.named_tokens import GRANT_KEY, is_scoped, may_reach, require_agent
from coordinator.runtime.tasks.previews import deleted_timers, preview_tasks
from protocol.control.tasks import BulkResult, TaskAction
from protocol.errors import Refused
from protocol.limits import BULK_TASKS_SECONDS
from protocol.task_selection import TaskSelection

if TYPE_CHECKING:
    from aiohttp import web

    from coordinator.runtime.api.running import RunningCoordinator
    from coordinator.runtime.tasks.view import TaskView
    from protocol.previews import Consequence

_FORWARD_SECONDS: Final = 60.0
_STATUS_OF: Final = {
    "no-history": 409,
    "no-task": 404,
    "task-cancelled": 409,
    "needs-confirmation": 409,
    "full": 409,
    "busy": 429,
    "not-found-yet": 503,
    "still-paused": 503,
}


class TaskRoutes:
    """Handlers for one task, and for many at once."""

    def __init__(self, service: RunningCoordinator) -> None:
        self._service = service

    async def status(self, request: web.Request) -> web.Response:
        """Show the state and progress of a [task](docs/tasks.md), or wait until it has finished.

        With ``wait``, the response comes when the task has finished or the time is up. ``finished`` says which.

        Query:
            wait_id: A random text of up to 64 characters. Use the same in all polls of one wait, to save epochs.
            progress: ``false`` saves counting the task in such polls. Until ``finished``, ignore the other fields.

        Returns:
            `protocol.control.tasks.TaskStatus`.
        """
        seconds = wait_wanted(request)
        wait_id = request.query.get("wait_id", "")[:64]
        progress = request.query.get("progress") != "false"
        return await self._handle(request, "wait" if seconds else "status", seconds, wait_id, progress=progress)

    async def preview(self, request: web.Request) -> web.Response:
        """[Preview](docs/reference/previews.md) the cancellation of a task. It needs no epoch, and so omits timers.

        Query:
            retry: 1: preview a retry instead.

        Returns:
            ``preview``: a list of `protocol.previews.Consequence`.
        """
        _require_unscoped(request)
        service = self._service
        if not service.leads:
            return await service.forward.pass_on(request, seconds_max=_FORWARD_SECONDS)
        action: TaskAction = "retry" if query_flag(request, "retry") else "cancel"
        now = await preview_tasks(service.driver, action, [request.match_info["token"]])
        return json_answer({"preview": msgspec.to_builtins(now.consequences)})

    async def pause(self, request: web.Request) -> web.Response:
        """Pause a task. Running steps finish, and no further step or turn of it starts.

        Returns:
            `protocol.control.tasks.TaskStatus`.
        """
        return await self._handle(request, "pause")

    async def resume(self, request: web.Request) -> web.Response:
        """Resume a paused task.

        Returns:
            `protocol.control.tasks.TaskStatus`.
        """
        return await self._handle(request, "resume")

    async def cancel(self, request: web.Request) -> web.Response:
        """Cancel all turns, messages and timers of a task. It has finished once its handlers have cleaned up.

        Returns:
            `protocol.control.tasks.TaskStatus`.
        """
        return await self._confirm(request, "cancel")

    async def retry(self, request: web.Request) -> web.Response:
        """Retry the dead letters of a task, and resume the agents that its messages have stopped.

        Query:
            confirm: ``true`` also retries a workflow that has [acted on its error](docs/workflows.md#errors).

        Refusals:
            needs-confirmation: A workflow has acted on its error. The message says what it has done.

        Returns:
            `protocol.control.tasks.TaskStatus`.
        """
        is_confirmed = request.query.get("confirm") == "true"
        return await self._confirm(request, "retry-confirmed" if is_confirmed else "retry")

    async def _confirm(self, request: web.Request, action: TaskAction) -> web.Response:
        """Carry out an action, unless its preview has changed.

        Body:
            seen: The ``preview`` that this [confirms](docs/reference/previews.md).

        Refusals:
            preview-changed: It would now do something that ``seen`` lacks.
        """
        seen = read_seen(request, await read_object(request, {"seen": list}))
        if seen is None or not self._service.leads:
            return await self._handle(request, action)
        _require_unscoped(request)
        until = await self._require_as_seen(action, [request.match_info["token"]], seen)
        return await self._handle(request, action, until=until)

    async def _require_as_seen(self, action: TaskAction, tokens: list[str], seen: list[Consequence]) -> dict[str, int]:
        """Refuse an action whose preview has changed. Return `RetryPhase.until` for it."""
        driver = self._service.driver
        timers = []
        if any(item.kind == "timers" for item in seen):
            dry_run = BulkResult(dry_run=True, tasks=tokens)
            await driver.task_service().timers.add_to_cancellation(dry_run, {})
            timers.append(deleted_timers(dry_run))
        # The epoch for the timers takes time, so the participants are asked last.
        now = await preview_tasks(driver, action, tokens)
        require_unchanged(seen, now.consequences + timers)
        return now.until

    async def cancel_many(self, request: web.Request) -> web.Response:
        """Cancel the selected tasks that have not finished.

        Returns:
            `protocol.control.tasks.BulkResult`, and ``preview``: a list of `protocol.previews.Consequence`, empty
            unless this is a dry run.
        """
        return await self._handle_many(request, "cancel")

    async def retry_many(self, request: web.Request) -> web.Response:
        """Retry what has failed in the selected tasks.

        Returns:
            `protocol.control.tasks.BulkResult`, and ``preview``: a list of `protocol.previews.Consequence`, empty
            unless this is a dry run.
        """
        return await self._handle_many(request, "retry")

    async def _handle_many(self, request: web.Request, action: TaskAction) -> web.Response:
        """Carry out a bulk action at the leader.

        Body:
            labels: Only tasks with all of these labels.
            state: Only tasks in this state, as in ``GET /v1/tasks``.
            kind: Only tasks that have reached an agent of this kind.
            prefix: Only tasks whose token starts with this.
            tokens: A list of tasks, instead of these filters. Required without ``labels``, ``state``, ``kind`` or
                ``prefix``.
            except_done: true: the filters leave out tasks that are listed as done, so their timers stay.
            dry_run: true: only report what would happen.
            confirm: true: a retry includes the workflows that have [acted on their errors](docs/workflows.md#errors).
            seen: The ``preview`` of the dry run that this [confirms](docs/reference/previews.md).

        Refusals:
            preview-changed: It would now do something that ``seen`` lacks.
            wrong-agent: The access token is limited to some agents.
            no-history: Filters need a history.
            full: Too many tasks are paused. Some may have been cancelled.
            not-found-yet: A participant does not respond, and nothing was retried.
        """
        from protocol.offline.tasks import read_selection

        _require_unscoped(request)
        if not request.body_exists:
            raise ApiError(400, "bad-value", "select tasks by labels, state, kind and prefix, or by their tokens")
        body = await read_large_object(
            request,
            {
                "labels": dict,
                "state": str,
                "kind": str,
                "prefix": str,
                "tokens": list,
                "except_done": bool,
                "dry_run": bool,
                "confirm": bool,
                "seen": list,
            },
            DECISION_BYTES_MAX,
        )
        seen = read_seen(request, body)
        service = self._service
        if not service.leads:
            return await service.forward.pass_on(request, body=body, seconds_max=BULK_TASKS_SECONDS)
        selection = read_selection({name: value for name, value in body.items() if name != "seen"})
        try:
            result = await self._run(action, selection, seen, caller_of(request))
        except Refused as error:
            raise ApiError(_STATUS_OF.get(error.code, 503), error.code, str(error)) from None
        preview = []
        if result.dry_run and result.tasks:
            preview = (await preview_tasks(service.driver, action, result.tasks)).consequences
            preview += [deleted_timers(result)] if action == "cancel" else []
        return json_answer({**msgspec.to_builtins(result), "preview": msgspec.to_builtins(preview)})

    async def _run(
        self, action: TaskAction, selection: TaskSelection, seen: list[Consequence] | None, by: str
    ) -> BulkResult:
        bulk = self._service.driver.task_service().bulk
        if seen is None or selection.dry_run:
            return await bulk.run(action, selection, by)
        tokens = selection.tokens
        if tokens is None:
            tokens = (await bulk.run(action, replace(selection, dry_run=True), by)).tasks
        await bulk.wait_for_handovers()
        until = await self._require_as_seen(action, tokens, seen)
        # The filters could match further tasks by now.
        return await bulk.run(action, TaskSelection(tokens=tokens, confirm=selection.confirm), by, until)

    async def _handle(
        self,
        request: web.Request,
        action: TaskAction,
        seconds: float | None = None,
        wait_id: str = "",
        *,
        progress: bool = True,
        until: dict[str, int] | None = None,
    ) -> web.Response:
        """Carry out an action at the leader.

        Refusals:
            no-task: No task with this token is known.
            task-cancelled: A cancelled task cannot be paused, resumed or retried.
            full: Too many tasks are paused.
            busy: Too many requests are open.
            not-found-yet: A participant that may have the task does not respond.
            still-paused: The epoch that a resume needs has not committed yet. Repeat the request.
        """
        service = self._service
        if not service.leads:
            return await service.forward.pass_on(request, seconds_max=(seconds or 0) + _FORWARD_SECONDS)
        try:
            status = await service.driver.task_service().handle(
                request.match_info["token"],
                action,
                seconds=seconds,
                wait_id=wait_id,
                progress=progress,
                until=until,
                by=caller_of(request),
                authorize=partial(_authorize, request) if is_scoped(request) else None,
                agent=request[GRANT_KEY].agent if is_scoped(request) else "",
            )
        except Refused as error:
            raise ApiError(_STATUS_OF.get(error.code, 503), error.code, str(error)) from None
        status.questions = [question for question in status.questions if may_reach(request, question.agent)]
        status.unsettled = [step for step in status.unsettled if may_reach(request, step.agent)]
        status.waits = [wait for wait in status.waits if may_reach(request, wait.agent)]
        status.waits = [wait for wait in status.waits if wait.kind != "call" or may_reach(request, wait.what)]
        status.failures = [failure for failure in status.failures if may_reach(request, failure.agent)]
        if is_scoped(request):
            status.deleted_timers = [timer for timer in status.deleted_timers if may_reach(request, timer.agent)]
            status.effects = [effect for effect in status.effects if may_reach(request, effect.agent)]
            status.effect_counts = dict(Counter(effect.name for effect in status.effects))
        return json_answer(msgspec.to_builtins(status))


def _require_unscoped(request: web.Request) -> None:
    if is_scoped(request):
        hint = "act on one task at a time, without a preview"
        raise ApiError(403, "wrong-agent", "this token is limited to some agents", hint)


def _authorize(request: web.Request, view: TaskView) -> None:
    for agent in view.roots:
        require_agent(request, agent)
    if view.answers.unanswered:
        text = f"cannot check where the task started: {view.answers.unanswered[0]}"
        raise ApiError(503, "not-found-yet", text, "try again", headers={"Retry-After": "1"})
    if not view.roots:
        text = "this token is limited to some agents, and the history does not say where the task started"
        raise ApiError(403, "wrong-agent", text, "keep a history of that kind, or use a token for all agents")


def add_task_routes(app: web.Application, service: RunningCoordinator) -> None:
    """Register the routes. The status has its own prefix, because ``/status`` could be the end of a token."""
    routes = TaskRoutes(service)
    app.router.add_get("/v1/task-status/{token:.+}", routes.status)
    app.router.add_get("/v1/task-preview/{token:.+}", routes.preview)
    app.router.add_post("/v1/tasks/{token:.+}/pause", routes.pause)
    app.router.add_post("/v1/tasks/{token:.+}/resume", routes.resume)
    app.router.add_post("/v1/tasks/{token:.+}/cancel", routes.cancel)
    app.router.add_post("/v1/tasks/{token:.+}/retry", routes.retry)
    app.router.add_post("/v1/tasks/cancel", routes.cancel_many)
    app.router.add_post("/v1/tasks/retry", routes.retry_many)

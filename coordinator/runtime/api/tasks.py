"""Routes that wait for a task and control it. The leader serves them (`coordinator.runtime.tasks.service`).

A scoped access token acts on a task if it may call every agent at which the task started.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from coordinator.runtime.api.replies import wait_wanted
from coordinator.runtime.http.access import caller_of
from coordinator.runtime.http.errors import ApiError, json_answer
from coordinator.runtime.http.named_tokens import is_scoped, may_reach, require_agent
from protocol.errors import Refused

if TYPE_CHECKING:
    from aiohttp import web

    from coordinator.runtime.api.running import RunningCoordinator
    from coordinator.runtime.tasks.view import TaskView
    from protocol.control.tasks import TaskAction

_FORWARD_SECONDS: Final = 60.0
_STATUS_OF: Final = {
    "no-task": 404,
    "task-cancelled": 409,
    "full": 409,
    "busy": 429,
    "not-found-yet": 503,
    "still-paused": 503,
}


class TaskRoutes:
    """Handlers for one task."""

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
        return await self._handle(request, "cancel")

    async def retry(self, request: web.Request) -> web.Response:
        """Retry the dead letters of a task, and resume the agents that its messages have stopped.

        Returns:
            `protocol.control.tasks.TaskStatus`.
        """
        return await self._handle(request, "retry")

    async def _handle(
        self,
        request: web.Request,
        action: TaskAction,
        seconds: float | None = None,
        wait_id: str = "",
        *,
        progress: bool = True,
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
                by=caller_of(request),
                authorize=partial(_authorize, request) if is_scoped(request) else None,
            )
        except Refused as error:
            raise ApiError(_STATUS_OF.get(error.code, 503), error.code, str(error)) from None
        status.questions = [question for question in status.questions if may_reach(request, question.agent)]
        status.unsettled = [step for step in status.unsettled if may_reach(request, step.agent)]
        status.failures = [failure for failure in status.failures if may_reach(request, failure.agent)]
        return json_answer(msgspec.to_builtins(status))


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
    app.router.add_post("/v1/tasks/{token:.+}/pause", routes.pause)
    app.router.add_post("/v1/tasks/{token:.+}/resume", routes.resume)
    app.router.add_post("/v1/tasks/{token:.+}/cancel", routes.cancel)
    app.router.add_post("/v1/tasks/{token:.+}/retry", routes.retry)

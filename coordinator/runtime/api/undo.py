"""Routes for undo, redo and copy. Each is sent to the agent as a call; a preview uses only read-only calls."""

from __future__ import annotations

import asyncio
import base64
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from coordinator.runtime.api.previews import read_seen, require_unchanged
from coordinator.runtime.api.routing import AgentRouter, checked_agent
from coordinator.runtime.api.streams import document_of
from coordinator.runtime.http.errors import ApiError, json_answer, read_object
from protocol.calls import decode_answer, encode
from protocol.errors import Refused
from protocol.undo.cascade import Ask, consequences, preview, require_possible
from protocol.undo.orders import Copy, Look, Redo, Undo, read_answer
from protocol.undo.report import UndoReport

if TYPE_CHECKING:
    from aiohttp import web

    from coordinator.runtime.api.agent_messages import AgentMessages
    from protocol.previews import Consequence

COMMAND_SECONDS: Final = 60.0


class UndoRequests:
    """Handlers for undo, redo and copy."""

    def __init__(self, router: AgentRouter, messages: AgentMessages) -> None:
        self._router = router
        self._messages = messages

    async def undo(self, request: web.Request) -> web.Response:
        """Revert an agent to [before an input](docs/reference/undo.md), along with the agents that worked on it.

        Body:
            before: The token of the input. Default: the newest.
            check: Change nothing, and answer with a preview.
            alone: Leave all other agents as they are.
            overwrite: Also revert files that somebody else has changed since.
            when_busy: If the agent has other work: ``refuse`` the undo (default), ``cancel`` that work, or ``wait``.
            token: Idempotency key. A repeated request has no effect and gets the same response.
            seen: The ``preview`` of the check that this [confirms](docs/reference/previews.md).

        Returns:
            `UndoReport`, and ``preview``: a list of `protocol.previews.Consequence`, empty unless this is a check.
        """
        body = await read_object(
            request,
            {
                "before": str,
                "check": bool,
                "alone": bool,
                "overwrite": bool,
                "when_busy": str,
                "token": str,
                "seen": list,
            },
        )
        command = Undo(body.get("before", ""), body.get("alone", False), body.get("overwrite", False))
        return await self._answer(request, request.match_info["agent"], command, body)

    async def redo(self, request: web.Request) -> web.Response:
        """Revert an agent's last undo.

        Body:
            check: Change nothing, and answer with a preview.
            alone: Leave all other agents as they are.
            overwrite: Also revert files that somebody else has changed since.
            when_busy: As for an undo.
            token: As for an undo.
            seen: As for an undo.

        Returns:
            `UndoReport`, and ``preview``: a list of `protocol.previews.Consequence`, empty unless this is a check.
        """
        body = await read_object(
            request, {"check": bool, "alone": bool, "overwrite": bool, "when_busy": str, "token": str, "seen": list}
        )
        return await self._answer(
            request, request.match_info["agent"], Redo(body.get("alone", False), body.get("overwrite", False)), body
        )

    async def copy(self, request: web.Request) -> web.Response:
        """Give a new agent the fields, timers and files of this one.

        Body:
            to: An agent of the same kind that has handled no message. Required.
            before: Copy it as it was before the input with this token.
            timers: false: leave out its timers, which otherwise fire at both agents. Required if it has timers.
            token: As for an undo.

        Returns:
            `UndoReport`.
        """
        body = await read_object(request, {"to": str, "before": str, "timers": bool, "token": str})
        if "to" not in body:
            raise ApiError(400, "bad-value", "the field 'to' is required: the id of the new agent")
        command = Copy(checked_agent(request.match_info["agent"]), body.get("before", ""), body.get("timers"))
        return await self._answer(request, body["to"], command, body)

    async def _answer(
        self, request: web.Request, agent: str, command: Undo | Redo | Copy, body: dict[str, Any]
    ) -> web.Response:
        """Execute or preview a command.

        Refusals:
            preview-changed: It would now cover messages or side effects that ``seen`` lacks.
            tied: A dependent agent cannot be reverted. The preview names it.
            not-kept: The agent does not keep this input.
            no-undo: Its kind has no ``undo=``.
            nothing-to-redo: It has handled a message since its last undo.
            agent-busy: It has other work.
            agent-exists: The name for the copy is in use, or its folder is not empty.
            does-not-fit: The kept state or files cannot be loaded.
        """
        agent = checked_agent(agent)
        seen = read_seen(request, body)
        ask = partial(self._inspect, request)
        when_busy = "wait" if isinstance(command, Copy) else body.get("when_busy", "refuse")
        if when_busy not in {"wait", "cancel", "refuse"}:
            raise ApiError(400, "bad-value", "when_busy must be wait, cancel or refuse")
        if body.get("before") == "" or not (body.get("before", "") + body.get("token", "")).isprintable():
            raise ApiError(400, "bad-value", "a token must be a non-empty printable string")
        if not self._router.reaches():
            return await self._router.forward.pass_on(request, body=body, seconds_max=2 * COMMAND_SECONDS, lasting=True)
        try:
            if not isinstance(command, Copy):
                if body.get("check"):
                    report = await preview(agent, command, ask)
                    shown = msgspec.to_builtins(consequences(report))
                    return json_answer({**msgspec.to_builtins(report), "preview": shown})
                if seen is not None:
                    command = await _as_seen(agent, command, seen, ask)
                if not body.get("token") and when_busy != "wait":
                    command = await require_possible(agent, command, ask)
            answer = await self._call(request, agent, command, token=body.get("token", ""), when_busy=when_busy)
            done = msgspec.to_builtins(read_answer(answer, UndoReport))
            return json_answer(done if isinstance(command, Copy) else {**done, "preview": []})
        except Refused as error:
            raise ApiError(409, error.code, str(error)) from None

    async def _inspect(self, request: web.Request, agent: str, look: Look) -> object:
        try:
            return await self._call(request, agent, look)
        except ApiError as error:
            if agent == request.match_info["agent"]:
                raise
            raise Refused(error.code, error.message) from None

    async def _call(self, request: web.Request, agent: str, command: Undo | Redo | Copy | Look, **more: str) -> object:
        data = encode(command)
        messages = self._messages
        given = {"type": command.__cleancut_message__[0], "version": 1, "encoded": base64.b64encode(data), **more}
        with messages.replies.waiting_slot():
            _, accepted = await messages.submit(request, checked_agent(agent), given, len(data), call=True)
            end = asyncio.get_running_loop().time() + COMMAND_SECONDS
            outcome = document_of(
                await messages.replies.reply(agent, accepted.message, end, raw=True, known=accepted.reply)
            )
        if outcome["reply"] is None:
            why = outcome["last_error"] or "`cleancut status` says what holds it up"
            raise ApiError(
                504,
                "not-done-yet",
                f"{agent} accepted the command but has not finished it: {why}",
                "ask again with the same token",
            )
        return msgspec.msgpack.decode(decode_answer(base64.b64decode(outcome["reply"])).value)


async def _as_seen(agent: str, command: Undo | Redo, seen: list[Consequence], ask: Ask) -> Undo | Redo:
    """Refuse a command whose preview has changed. Return it with the tasks that its agent checks once more."""
    # If the command is done already, its token gets the first response. Otherwise the agent refuses it, too.
    with suppress(Refused):
        require_unchanged(seen, consequences(await preview(agent, command, ask)))
    if isinstance(command, Redo) or any(item.kind == "unlisted" for item in seen):
        return command
    return msgspec.structs.replace(command, tasks=tuple(item.subject for item in seen))


def add_undo_routes(app: web.Application, router: AgentRouter, messages: AgentMessages) -> None:
    """`POST /v1/agents/{kind}/{name}/undo`, ``redo`` and ``copy``."""
    requests = UndoRequests(router, messages)
    app.router.add_post("/v1/agents/{agent:.+}/undo", requests.undo)
    app.router.add_post("/v1/agents/{agent:.+}/redo", requests.redo)
    app.router.add_post("/v1/agents/{agent:.+}/copy", requests.copy)

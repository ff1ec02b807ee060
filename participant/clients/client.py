"""`Client`: the one interface through which programs talk to agents.

``Client(...)``, ``participant.client`` and ``cluster.client`` are all this class. They differ only in their `Backend`.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import os
import secrets
import time
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Mapping, Sequence
from datetime import timedelta
from decimal import Decimal
from typing import Any, Final, Literal, Self, Unpack, cast, overload

import msgspec

from participant.agents.agent import Agent
from participant.agents.mailbox.cancelling import WhenBusy
from participant.agents.messaging.requests import Request
from participant.agents.messaging.typed import AsyncHandler, M, PlainHandler, T, Target, addressed
from participant.agents.scheduling.schedules import duration_ns
from participant.agents.steps.rules import nanoseconds
from participant.clients.backend import Backend, InputOptions, StreamOptions
from participant.clients.found_agents import FoundAgents
from participant.clients.workflow_handle import WorkflowHandle
from participant.clients.workflow_start import has_same_arguments, start_run
from participant.logs.inputs import check_token
from participant.rules.quantity import Quantity, Total
from participant.runtime.api.calling.api_link import NOT_REACHED, ApiLink
from participant.runtime.api.calling.stream import Stream
from participant.runtime.api.calling.task_handle import TaskHandle
from participant.runtime.api.calling.undo_methods import UndoMethods
from participant.runtime.api.ingress.input_log import Taken
from participant.runtime.execution.steps.settlement import AnswerResult, Question
from participant.state.encoding.schema import type_name
from participant.state.encoding.to_json import plain_form
from participant.state.encoding.untyped_enums import enum_values
from participant.workflows.definition import Arguments, Workflow, definition_of
from protocol.agent_selection import AgentPattern
from protocol.control.blocked_turns import (
    TURNS_PER_DECISION_MAX,
    BlockedTurn,
    Cause,
    TurnDecision,
    checked_decision,
    checked_listing,
)
from protocol.control.operator_requests import ForgetMatching
from protocol.control.tasks import BulkResult, TaskAction
from protocol.epochs.course import PROGRAM
from protocol.errors import Refused, Unsavable, describe
from protocol.following import TranscriptUpdate
from protocol.ids import agent_id
from protocol.limits import CONSULT_ROWS_MAX
from protocol.settings import read_bool, read_strict
from protocol.values.finite_json import checked_json

log = logging.getLogger("cleancut.tasks")

_TURN_SECONDS: Final = 5.0
"""How long to wait for a turn to reach a question that is already in the effect ledger, e.g. after a restart."""
_TASKS_PER_PAGE: Final = 500


class _Deadline:
    """A timeout that spans several requests."""

    def __init__(self, seconds: float | None, operation: str) -> None:
        self._at = None if seconds is None else time.monotonic() + nanoseconds(seconds, operation) / 1e9

    def left(self) -> float | None:
        """The timeout for the next request. It is never 0, so that a last attempt is made."""
        return None if self._at is None else max(0.001, round(self._at - time.monotonic(), 2))

    def expired(self) -> bool:
        return self._at is not None and time.monotonic() >= self._at


class Client(UndoMethods):
    """Talks to agents from any process, such as a web worker. `BlockingClient` is the same for threads.

    ::

        async with Client(folder="./chat") as team:
            reply = await team.call("chat/ann", Say("hello"))

    A client has no id, storage or agents, and closing it does not affect the cluster. It connects on first use, so it
    can be created before the program starts and before a fork. Any event loop may use it. Up to their timeouts, its
    methods wait out restarts, leader elections and backpressure.

    `Participant.client` and `Cluster.client` are clients too, so the same code runs beside the agents and in tests.

    Args:
        folder: The folder of a program in folder mode, or of ``cleancut keys init``. It has all other settings.
        database: The workers' PostgreSQL URL; all other settings are read from there. Without `coordinators`, it
            defaults to ``CLEANCUT_DATABASE``, which also overrides a `folder` that was moved. "" ignores the variable.
        coordinators: ``host:port`` or ``https://host:port`` of each coordinator's API, or the `api` of a program.
        token: From ``cleancut keys token operator``. A participant's token is enough for all but questions.
        ca_file: Authority that has signed the coordinators' ``https://`` certificates.
        direct: Connect directly to each agent's host if it is reachable. If False, always use the coordinators.
        strict: Changes nothing, because every check is always on. Only 3 and True are accepted.

    Raises:
        ConfigError: A setting is wrong or missing.
    """

    def __init__(
        self,
        *,
        folder: str | os.PathLike[str] | None = None,
        database: str | None = None,
        coordinators: str | Sequence[str] = (),
        token: str = "",
        ca_file: str | os.PathLike[str] | None = None,
        direct: bool = True,
        strict: bool | int = True,
    ) -> None:
        from participant.clients.discovery import Discovery
        from participant.clients.http_backend import HttpBackend

        discovery = Discovery(folder=folder, database=database, coordinators=coordinators, token=token, ca_file=ca_file)
        link = ApiLink(discovery.find, patient=True, direct=read_bool("direct", direct))
        read_strict("strict", strict)
        self._use(HttpBackend(link, without_worker=discovery.stored_page))

    def _use(self, backend: Backend) -> None:
        self._backend = backend
        self._unclaimed: dict[str, float] = {}
        """Question that no turn waits for -> when that was first seen."""

    async def __aenter__(self) -> Self:
        """Nothing is opened yet."""
        return self

    async def __aexit__(self, *_: object) -> None:
        """See `close`."""
        await self.close()

    async def close(self) -> None:
        """Close this event loop's connections until the next use. They also close when ``asyncio.run`` returns."""
        await self._backend.close()

    @overload
    async def ingest(
        self, agent: str, message: object, *, call: bool = False, **options: Unpack[InputOptions]
    ) -> Taken: ...
    @overload
    async def ingest(
        self,
        handler: PlainHandler[M, object],
        name: str,
        message: M,
        /,
        *,
        call: bool = False,
        **options: Unpack[InputOptions],
    ) -> Taken: ...
    async def ingest(
        self,
        agent: Target,
        message: object,
        *typed: object,
        token: str = "",
        when_busy: WhenBusy = "wait",
        headers: Mapping[str, str] | None = None,
        labels: Mapping[str, str] | None = None,
        call: bool = False,
        timeout: float | None = 30,
    ) -> Taken:
        """Give a message to an agent, as `Participant.ingest` does. It is durable when this returns.

        Write ``ingest("account/ann", message)``, or ``ingest(Account.on_deposit, "ann", message)`` for type checking.
        `token` is the idempotency key. The client's own retries are safe without one.
        With `call`, the agent keeps its reply and its stream: `call` or `stream` with the same token gets them later.

        Raises:
            Refused: As for `Participant.ingest`. On timeout the code is ``not-reached``, or ``unknown-outcome`` if the
                input may have been accepted.
            Overloaded: No capacity became available before the timeout.
        """
        agent, message = addressed(agent, message, typed)
        options = InputOptions(token=token, timeout=timeout, when_busy=when_busy, headers=headers, labels=labels)
        return await self._backend.ingest(agent, message, options, call=call)

    @overload
    async def call(self, agent: str, message: Request[T], **options: Unpack[InputOptions]) -> T: ...
    @overload
    async def call(self, agent: str, message: object, *, answer: type[T], **options: Unpack[InputOptions]) -> T: ...
    @overload
    async def call(
        self, agent: str, message: object, *, answer: object = None, **options: Unpack[InputOptions]
    ) -> Any: ...  # noqa: ANN401
    @overload
    async def call(
        self, handler: AsyncHandler[M, T], name: str, message: M, /, **options: Unpack[InputOptions]
    ) -> T: ...
    @overload
    async def call(
        self, handler: PlainHandler[M, T], name: str, message: M, /, **options: Unpack[InputOptions]
    ) -> T: ...
    async def call(
        self,
        agent: Target,
        message: object,
        *typed: object,
        answer: object = None,
        token: str = "",
        timeout: float | None = 60,
        when_busy: WhenBusy = "wait",
        headers: Mapping[str, str] | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> Any:
        """Return what the agent's handler returns, with the options and errors of `Participant.call`.

        Write ``call("account/ann", message)``, or ``call(Account.on_deposit, "ann", message)``, which gives type
        checkers the types of the message and the result.
        """
        agent, message = addressed(agent, message, typed)
        options = InputOptions(token=token, timeout=timeout, when_busy=when_busy, headers=headers, labels=labels)
        return await self._backend.call(agent, message, options, answer=answer)

    @overload
    def stream(
        self, agent: str, message: object, *, answer: type[T], **options: Unpack[StreamOptions]
    ) -> Stream[T]: ...
    @overload
    def stream(
        self, agent: str, message: object, *, answer: object = None, **options: Unpack[StreamOptions]
    ) -> Stream[Any]: ...
    @overload
    def stream(
        self, handler: AsyncHandler[M, T], name: str, message: M, /, **options: Unpack[StreamOptions]
    ) -> Stream[T]: ...
    @overload
    def stream(
        self, handler: PlainHandler[M, T], name: str, message: M, /, **options: Unpack[StreamOptions]
    ) -> Stream[T]: ...
    def stream(
        self,
        agent: Target,
        message: object,
        *typed: object,
        answer: object = None,
        item: object = None,
        token: str = "",
        after: str = "",
        timeout: float | None = None,
        when_busy: WhenBusy = "wait",
        headers: Mapping[str, str] | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> Stream[Any]:
        """As `call`, with what the agent streams meanwhile. The options are those of `Participant.stream`."""
        agent, message = addressed(agent, message, typed)
        options = InputOptions(token=token, timeout=timeout, when_busy=when_busy, headers=headers, labels=labels)
        return self._backend.stream(agent, message, options, answer=answer, item=item, after=after)

    def follow(
        self, agent: str, *, after: str = "", inner: bool = False, details: bool = False, timeout: float | None = 30
    ) -> AsyncGenerator[TranscriptUpdate]:
        """Yield an agent's transcript and then each change to it, without sending a message. It never ends by itself.

        Args:
            agent: ``kind/name``. One that is not a conversation has only its turn's streamed text and questions.
            after: The position of the last update that was applied. By default, start with the first item.
            inner: Include the text of agents that run inside tools, or that this agent calls.
            details: Include reasoning and finish reasons, and give each result as its tool returned it, at once.
            timeout: Seconds for the first update, which comes even if nothing is new. Later outages are waited out.

        Raises:
            ValueError: `after` is not a position.
            CallTimeout: The first update did not arrive in time.
        """
        from participant.clients.following import updates

        return updates(self.call, agent, after, timeout, inner=inner, details=details)

    async def cancel(self, agent: str, token: str | None = None, *, timeout: float | None = 30) -> bool:
        """Cancel an agent's current turn, or the input with this token, as `Participant.cancel` does."""
        if token is not None:
            check_token(token)  # An empty key must not cancel the current turn.
        return await self._backend.cancel(agent, token, timeout)

    async def questions(
        self, agent: str = "", *, partial: bool = False, timeout: float | None = 30
    ) -> tuple[Question, ...]:
        """List the cluster's open questions, oldest first, each with its text as JSON data and its `input_token`.

        Those that a replay has not reached again come last, because they cannot be answered yet.

        Args:
            agent: Only this agent's.
            partial: Omit the questions of unavailable or starting participants instead of waiting for them.
            timeout: Seconds; None: no limit.

        Raises:
            Refused: ``not-reached``: a participant that may have questions has not answered in time.
        """
        rows: list[dict[str, Any]] = []
        agent = agent and agent_id(agent)
        deadline = _Deadline(timeout, "questions")
        before = ""
        while True:
            page = await self._backend.list_questions(agent, before, deadline.left())
            expired = deadline.expired()
            # A kind that a deploy has removed may never return, and must not block the approvals of all others.
            awaited = [host for host in page["unanswered"] if agent or not host.get("withdrawn")]
            if awaited and not partial and expired:
                raise _incomplete("questions", awaited)
            if not (partial or expired) and (awaited or self._should_wait_for_turns(page["questions"])):
                await self._backend.pause()
                continue
            rows += (row for row in page["questions"] if row["waits"] or row.get("resumes"))
            before = page["before"]
            if not before:
                rows.reverse()
                rows.sort(key=lambda row: bool(row.get("blocked")))
                return tuple(map(_question, rows))

    def _should_wait_for_turns(self, rows: list[dict[str, Any]]) -> bool:
        """Whether to wait for turns to reach these questions. Only a waiting turn knows deadline and answer type."""
        now = time.monotonic()
        known = self._unclaimed
        if len(known) > 10 * CONSULT_ROWS_MAX:
            known.clear()
        since = [known.setdefault(row["token"], now) for row in rows if not row["waits"]]
        for row in rows:
            if row["waits"]:
                known.pop(row["token"], None)
        return bool(since) and now < max(since) + _TURN_SECONDS

    async def answer(self, token: str, value: object, *, timeout: float | None = 30) -> AnswerResult:
        """Answer a question anywhere in the cluster, as `Participant.answer` does. The value travels as JSON."""
        try:
            encoded = checked_json(msgspec.json.encode(value, enc_hook=plain_form), value, plain_form)
        except Exception as error:  # noqa: BLE001 - a class's own code may raise anything
            raise Unsavable(
                "", "answer", type_name(value), f"it cannot be encoded as JSON: {describe(error)}"
            ) from None
        if not (token.isascii() and token.isalnum()):
            raise Refused("no-question", f"there is no question {token[:64]!a}")
        try:
            response = await self._backend.answer(token, encoded, enum_values(value), timeout)
        except Refused as error:
            if error.code == "bad-value" and len(token) <= 64:  # of a longer token, the route refuses that
                raise Unsavable("", "answer", type_name(value), error.problem or str(error)) from None
            if error.code not in {"answered-before", "expired"}:
                raise
            return AnswerResult.LATE if error.code == "expired" else AnswerResult.DUPLICATE
        return AnswerResult.DUPLICATE if response["duplicate"] else AnswerResult.TAKEN

    def task(self, token: str) -> TaskHandle:
        """Return a handle for everything that the input with this token has caused, on any worker."""
        return self._backend.task(token)

    async def tasks(
        self,
        *,
        labels: Mapping[str, str] | None = None,
        state: str = "",
        kind: str = "",
        prefix: str = "",
        partial: bool = False,
        timeout: float | None = 30,
    ) -> AsyncIterator[TaskHandle]:
        """Iterate over the tasks in the history, most recently changed first: ``async for job in team.tasks(...)``.

        Pages are fetched as the loop proceeds. Each task that matches from the loop's start to its end is yielded
        exactly once, even if it changes meanwhile. Tasks that start later do not prolong the loop.

        Args:
            labels: Only tasks with all of these labels.
            state: Only tasks in this state, such as ``failed``, or in this substate, such as ``held``.
            kind: Only tasks that have reached an agent of this kind.
            prefix: Only tasks whose token starts with this text.
            partial: Accept a list that may be incomplete, instead of waiting for unavailable participants.
            timeout: Seconds for each page; None: no limit.

        Raises:
            ConfigError: A filter is invalid.
            Refused: ``no-history``: the cluster keeps none. ``not-reached``: the list would be incomplete.
        """
        filters = {"state": state, "kind": kind, "prefix": prefix}
        async for row in self._task_rows(filters, labels, timeout, partial=partial):
            yield self.task(row["token"])

    async def cancel_tasks(
        self,
        *,
        labels: Mapping[str, str] | None = None,
        state: str = "",
        kind: str = "",
        prefix: str = "",
        tokens: Sequence[str] | None = None,
        dry_run: bool = False,
        timeout: float | None = 600,
    ) -> BulkResult:
        """Cancel the unfinished tasks that match all filters, as in `tasks`, or those with these `tokens`.

        That includes tasks with dead letters.
        With `dry_run` it only reports them. It raises `ConfigError` if there is neither a filter nor `tokens`.
        Timers with ``task=True`` and schedules survive a cancellation by `labels`, and ``left_timers`` names them.
        """
        return await self._act_on_tasks(
            "cancel",
            timeout,
            labels=labels or {},
            state=state,
            kind=kind,
            prefix=prefix,
            tokens=tokens,
            dry_run=dry_run,
        )

    async def retry_tasks(
        self,
        *,
        labels: Mapping[str, str] | None = None,
        state: str = "",
        kind: str = "",
        prefix: str = "",
        tokens: Sequence[str] | None = None,
        dry_run: bool = False,
        confirm: bool = False,
        timeout: float | None = 600,
    ) -> BulkResult:
        """Do `TaskHandle.retry_failed` for many tasks, which are selected as in `cancel_tasks`.

        Without `confirm`, it skips the workflows that have acted on their errors. `BulkResult.skipped` lists them.
        """
        return await self._act_on_tasks(
            "retry",
            timeout,
            confirm=confirm,
            labels=labels or {},
            state=state,
            kind=kind,
            prefix=prefix,
            tokens=tokens,
            dry_run=dry_run,
        )

    async def _act_on_tasks(self, action: TaskAction, timeout: float | None, **selection: object) -> BulkResult:
        from protocol.offline.tasks import read_selection

        try:
            async with asyncio.timeout(timeout):
                result = await self._backend.act_on_tasks(action, read_selection(selection))
        except TimeoutError:
            problem = f"{action}_tasks has not finished within {timeout} s, and may have reached some tasks"
            raise TimeoutError(f"{problem}. It is safe to repeat; `cleancut doctor` checks the cluster") from None
        if result.unanswered:
            log.warning("%s_tasks may be incomplete, so repeat it: %s", action, "; ".join(result.unanswered))
        if result.skipped:
            log.warning("retry_tasks needs confirm=True for %d of the tasks: see `skipped`", len(result.skipped))
        return result

    async def blocked_turns(
        self,
        *,
        agent: str = "",
        kind: str = "",
        cause: Cause | None = None,
        partial: bool = False,
        timeout: float | None = 30,
    ) -> list[BlockedTurn]:
        """List the turns that wait for an operator, by agent. Each is a preview for `accept_code` and `end_turns`.

        Args:
            agent: Only this agent's turn. It is also listed if it waits for a reply or a retry.
            kind: Only the turns of this kind of agent.
            cause: Only the turns with this cause.
            partial: Accept a list that may be incomplete, instead of waiting for unavailable participants.
            timeout: Seconds; None: no limit.

        Raises:
            Refused: ``bad-value``: a filter is invalid. ``not-reached``: the list would be incomplete.
        """
        query = checked_listing(agent, kind, () if cause is None else (cause,), "", CONSULT_ROWS_MAX)
        deadline = _Deadline(timeout, "blocked_turns")
        turns: list[BlockedTurn] = []
        while True:
            page = await self._backend.list_turns(query, deadline.left())
            if page["unanswered"] and not partial:
                if deadline.expired():
                    raise _incomplete("blocked turns", page["unanswered"])
                await self._backend.pause()
                continue
            turns += msgspec.convert(page["turns"], list[BlockedTurn])
            if not page["before"]:
                return sorted(turns, key=lambda turn: turn.agent)
            query = msgspec.structs.replace(query, before=page["before"])

    async def accept_code(
        self, turns: BlockedTurn | Iterable[BlockedTurn], /, *, why: str = "", timeout: float | None = 60
    ) -> TurnDecision:
        """Let held turns continue on the code that holds them. It needs an operator's access token.

        A step that may repeat a recorded side effect still parks its turn. The next undeclared edit holds it again.
        With the cause ``undone``, the agent continues without the side effects that a rollback has undone.

        Args:
            turns: From `blocked_turns`. One that has changed since, or whose code has, is skipped.
            why: A note for the history.
            timeout: Seconds; None: no limit.

        Raises:
            Refused: ``not-decided``: all turns were skipped.
        """
        return await self._decide_turns("accept", turns, why, timeout)

    async def end_turns(
        self, turns: BlockedTurn | Iterable[BlockedTurn], /, *, why: str = "", timeout: float | None = 60
    ) -> TurnDecision:
        """End blocked turns without their cleanup. The arguments, rights and errors are those of `accept_code`.

        Their side effects stay, and their state changes are dropped. Their callers get `Rejected`, with `why`.
        """
        return await self._decide_turns("end", turns, why, timeout)

    async def _decide_turns(
        self,
        action: Literal["accept", "end"],
        turns: BlockedTurn | Iterable[BlockedTurn],
        why: str,
        timeout: float | None,
    ) -> TurnDecision:
        given: object = turns
        previews = list(given) if isinstance(given, Iterable) and not isinstance(given, BlockedTurn | str) else [given]
        if wrong := [preview for preview in previews if not isinstance(preview, BlockedTurn)]:
            raise TypeError(f"expected turns from blocked_turns(), which are their preview; got {wrong[0]!r:.80}")
        selected = [*{turn.agent: turn for turn in cast("list[BlockedTurn]", previews)}.values()]
        deadline = _Deadline(timeout, "accept_code" if action == "accept" else "end_turns")
        skipped: dict[str, str] = {}
        is_durable = True
        for start in range(0, len(selected), TURNS_PER_DECISION_MAX):
            batch = {turn.agent: turn.id for turn in selected[start : start + TURNS_PER_DECISION_MAX]}
            try:
                done = await self._backend.decide_turns(checked_decision(action, batch, why, PROGRAM), deadline.left())
            except Refused as refusal:
                skipped |= dict.fromkeys(batch, str(refusal))
                if refusal.code != "not-decided" or len(skipped) == len(selected):
                    raise
            else:
                skipped |= done["skipped"]
                is_durable = is_durable and done["durable"]
        if skipped:
            log.warning("%d of the turns were not decided: see `skipped`", len(skipped))
        decided = [turn for turn in selected if turn.agent not in skipped]
        return TurnDecision(turns=decided, skipped=skipped, durable=is_durable)

    async def start(
        self,
        workflow: type[Workflow[T, *Arguments]],
        name: str,
        /,
        *arguments: *Arguments,
        labels: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: float | None = 30,
    ) -> WorkflowHandle[T]:
        """Start a workflow, unless its name is still in use. It is durable when this returns.

        Args:
            workflow: A function with `workflow`.
            name: The idempotency key. The workflow's address and its task's token are ``kind/name``.
            arguments: The function's arguments after ``ctx``.
            labels: As for `ingest`.
            headers: As for `ingest`.
            timeout: Seconds to wait for the start, not for the result.

        Raises:
            Refused: ``token-conflict``: the name was started with other arguments. Otherwise as for `ingest`.
        """
        definition = definition_of(workflow)
        agent = definition.agent_id(name)
        message = definition.input_message(arguments)
        ingest = functools.partial(
            self.ingest, agent, message, call=True, labels=labels, headers=headers, timeout=timeout
        )
        try:
            token = await start_run(self, agent, ingest, timeout)
        except Refused as error:
            if error.code == "token-conflict" and await has_same_arguments(self, agent, message, timeout):
                return WorkflowHandle(self, definition, agent)
            raise
        return WorkflowHandle(self, definition, agent, token=token, started_with=message)

    def workflow(self, workflow: type[Workflow[T, *Arguments]], name: str, /) -> WorkflowHandle[T]:
        """Return a handle for a workflow that any process has started."""
        definition = definition_of(workflow)
        return WorkflowHandle(self, definition, definition.agent_id(name))

    async def workflows(
        self,
        workflow: type[Workflow[T, *Arguments]],
        /,
        *,
        labels: Mapping[str, str] | None = None,
        state: str = "",
        status: str = "",
        partial: bool = False,
        timeout: float | None = 30,
    ) -> AsyncIterator[WorkflowHandle[T]]:
        """Iterate over the runs that have a task of their own, as `tasks` does. `status` is that of ``set_status``."""
        definition = definition_of(workflow)
        filters = {"state": state, "workflow_status": status, "kind": definition.kind}
        async for row in self._task_rows(filters, labels, timeout, partial=partial):
            if row["agent"].startswith(f"{definition.kind}/") and definition.is_input(row["type"]):
                yield WorkflowHandle(self, definition, row["agent"], token=row["token"])

    def _task_rows(
        self, filters: dict[str, str], labels: Mapping[str, str] | None, timeout: float | None, *, partial: bool
    ) -> AsyncIterator[dict[str, Any]]:
        from participant.clients.task_listing import task_rows
        from protocol.offline.tasks import parse_task_query

        query = filters | {"limit": str(_TASKS_PER_PAGE)}
        query |= {f"label.{name}": value for name, value in (labels or {}).items()}
        parse_task_query(query)
        return task_rows(functools.partial(self._page_of_tasks, timeout=timeout, partial=partial), query)

    async def _page_of_tasks(self, query: dict[str, str], timeout: float | None, *, partial: bool) -> dict[str, Any]:
        deadline = _Deadline(timeout, "tasks")
        while True:
            page = await self._backend.list_tasks(query, deadline.left())
            if partial or not page["unanswered"]:
                return page
            if deadline.expired():
                raise _incomplete("tasks", page["unanswered"])
            await self._backend.pause()

    def agents(
        self,
        kind: type[Agent] | str,
        /,
        *,
        where: Mapping[str, object] | None = None,
        fields: Sequence[str] = (),
        order_by: str | None = None,
        limit: int | None = None,
        epoch: int | str | None = None,
        partial: bool = False,
        timeout: float | None = 60,
    ) -> FoundAgents:
        """Find agents by their state. All come from one epoch, and none is woken.

        ::

            async for found in team.agents(Subscription, where={"standing": "past due"}, fields=["owed"]):
                print(found.name, found.fields["owed"])

        ``await team.agents(...).count()`` only counts them. It needs a viewer's or an operator's access token.

        Args:
            kind: The agents' class. With a kind's name instead, values are JSON data, and no migration runs.
            where: A `value` field, or a path such as ``address.city`` -> a value, a list of allowed values, or
                comparisons such as ``{">": 0, "<=": 100}``. The operators are ``<``, ``<=``, ``>``, ``>=`` and ``!=``.
            fields: The fields or paths to return.
            order_by: A field or path, with ``-`` in front for the largest value first. Default: by id.
            limit: The most agents to return; None: all.
            epoch: A number, ``"latest"`` or a savepoint. By default, a new epoch is taken when the loop starts.
            partial: Accept a result without the agents that cannot be read. `FoundAgents` counts and names them.
            timeout: Seconds for each page; None: no limit.

        Raises:
            ConfigError: The kind or a field is unknown, or a value does not fit its field.
            Refused: ``unreadable``, at the end of the loop. ``epoch-gone``: retention has removed the epoch.
                ``not-reached``: the time is up.
        """
        from participant.clients.agent_search import SearchPages

        pages = SearchPages(
            self._backend,
            kind,
            where=where or {},
            fields=fields,
            order_by=order_by,
            limit=limit,
            epoch=epoch,
            timeout=timeout,
        )
        return FoundAgents(pages.begin, partial=partial)

    async def total[N: int | Decimal | float](
        self,
        quantity: Quantity[N],
        /,
        *,
        epoch: int | str | None = None,
        partial: bool = False,
        timeout: float | None = 60,
    ) -> Total[N]:
        """Add up a quantity in one epoch, however it moves between agents. None of them is woken.

        It needs a viewer's or an operator's access token.

        Args:
            quantity: What to add up.
            epoch: A number, ``"latest"`` or a savepoint. By default, a new epoch is taken.
            partial: Accept a total that has `Total.doubts`.
            timeout: Seconds for each page of 25,000 agents; None: no limit.

        Raises:
            Refused: ``uncertain``: it has doubts. ``epoch-gone``: retention has removed the epoch. ``not-reached``: the
                time is up.
        """
        from participant.clients.totals import read_total

        return await read_total(self._backend, quantity, epoch=epoch, partial=partial, timeout=timeout)

    async def forget_agents(
        self,
        pattern: str,
        *,
        ended_ago: float | str | timedelta | None = None,
        dry_run: bool = False,
        timeout: float | None = 600,
    ) -> list[str]:
        """Delete the on-demand agents that match, and return their ids. It needs an operator's access token.

        Args:
            pattern: Such as ``customer/test-*``. In the name, ``*`` matches any text, and ``?`` one character.
            ended_ago: Only workflows that have ended at least this long ago, such as ``"90d"``. 0: all that have ended.
            dry_run: Only list them.
            timeout: Seconds; None: no limit.

        Raises:
            Refused: The pattern is invalid, or a host is unavailable. Some agents may be forgotten already.
        """
        ended_ago_ms = None if ended_ago is None else duration_ns("forget_agents: ended_ago", ended_ago) // 1_000_000
        request = ForgetMatching(pattern=AgentPattern(pattern).text, dry_run=bool(dry_run), ended_ago_ms=ended_ago_ms)
        return await self._backend.forget_agents(request, timeout)

    async def erase_agents(
        self, pattern: str, *, dry_run: bool = False, delete_folders: bool = False, timeout: float | None = 3600
    ) -> dict[str, Any]:
        """Permanently erase the forgotten agents that match, and return the report of ``POST /v1/agents/erase``.

        Args:
            pattern: As in `forget_agents`.
            dry_run: Only report what would be erased.
            delete_folders: Also delete their workspace folders, except shared and adopted ones.
            timeout: Seconds; None: no limit.

        Raises:
            Refused: ``not-forgotten``: call `forget_agents` first. ``not-erased``: it is incomplete; call it again.
        """
        body = {
            "pattern": AgentPattern(pattern).text,
            "dry_run": bool(dry_run),
            "delete_folders": read_bool("delete_folders", delete_folders),
            "token": secrets.token_hex(16),
        }
        report = await self._backend.erase_agents(body, timeout)
        if problems := "; ".join(report["problems"]):
            raise Refused("not-erased", f"the erasure is incomplete: {problems}. Repeat it when that is resolved")
        return report

    async def wait_quiet(self, *, timers: bool = False, timeout: float | None = 60) -> int:
        """Wait until a snapshot shows no work left in any mailbox, turn or channel, and return its epoch.

        This starts epochs, so it needs an operator's access token. A turn that waits on a question counts as work.

        Args:
            timers: Also wait until no timer is set. Otherwise only a timer that is due counts as work.
            timeout: Seconds; None: no limit.

        Raises:
            TimeoutError: It names the work that is left.
        """
        return await self._backend.wait_quiet(timeout, timers=timers)


def client_with(backend: Backend) -> Client:
    """Create a client for a backend in this process, which needs none of the settings."""
    client = Client.__new__(Client)
    client._use(backend)  # noqa: SLF001 - an alternative constructor that is not public
    return client


def _incomplete(listed: str, sources: list[dict[str, Any]]) -> Refused:
    silent = "; ".join(f"{source['participant']}: {source['why']}" for source in sources[:5])
    return Refused(NOT_REACHED, f"{listed} may be missing ({silent}). partial=True gives the rest")


def _question(row: dict[str, Any]) -> Question:
    return Question(
        agent=row["agent"],
        token=row["token"],
        question=row["question"],
        asked_for=max(0.0, time.time() - row["claimed_at_ms"] / 1000),
        expires_in=None if row["expires_in_ms"] is None else row["expires_in_ms"] / 1000,
        input_token=row["input_token"] or "",
    )

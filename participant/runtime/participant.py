"""`Participant`, the public API for hosting agents. It delegates to `participant.runtime.lifecycle.driver`."""

from __future__ import annotations

import asyncio
import inspect
import os
import secrets
import weakref
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, nullcontext
from dataclasses import fields
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, Never, Self, Unpack, overload

from participant.agents.agent import Agent
from participant.agents.failures.policies import DeadLettered, Retrying
from participant.agents.mailbox.cancelling import WhenBusy
from participant.agents.messaging import redefinition
from participant.agents.messaging.requests import Request
from participant.agents.steps.rules import nanoseconds
from participant.clients.client import Client, client_with
from participant.config import ParticipantConfig, check_interpreter
from participant.effects.backend import EffectBackend
from participant.effects.entries import Entry, State
from participant.effects.parked import Parked
from participant.events import ParticipantEvent
from participant.hooks import Hook
from participant.rules.declared_quantities import quantity_rules
from participant.rules.quantity import Quantity
from participant.rules.rule import Rule, listed_rules
from participant.runtime.api.calling.api_link import UNKNOWN_OUTCOME
from participant.runtime.api.calling.quiet import check_for_work, take_epoch, until_quiet
from participant.runtime.api.calling.stream import Stream
from participant.runtime.api.calling.task_handle import TaskHandle
from participant.runtime.api.calling.undo_methods import UndoMethods
from participant.runtime.api.ingress.input_log import Taken
from participant.runtime.base.clock import Clock
from participant.runtime.base.own_loop import OwnLoop, on_own_loop
from participant.runtime.base.plain_log import keep_logs_plain
from participant.runtime.base.signals import SIGNALS
from participant.runtime.base.trace import input_headers
from participant.runtime.cluster.control.durability import (
    retry_after_restart,
)
from participant.runtime.cluster.operators.failures import Decided, dead_lettered, stop_reason
from participant.runtime.execution.steps.settlement import (
    AnswerResult,
    Question,
    Settlement,
    answer,
    input_token_of,
    interrupted_questions,
    questions_of,
    settle,
)
from participant.runtime.lifecycle.folder_mode.open_folder import OpenFolder
from participant.runtime.lifecycle.folder_mode.settings import NamedFolder
from participant.runtime.lifecycle.lifecycle import Lifecycle
from participant.runtime.network.connection.client import Control
from participant.runtime.persistence.disk.folder import LocalFolder
from participant.runtime.persistence.disk.processes import NOTED
from participant.runtime.shared.observer import Observer
from participant.runtime.shared.program import Program
from participant.sinks.base import Sink
from participant.sources import Source
from protocol import checks
from protocol.control.embedded import ApiPort
from protocol.control.tasks import BulkResult, TaskAction, TaskStatus
from protocol.errors import ConfigError, Overloaded, Refused
from protocol.ids import agent_id
from protocol.limits import (
    DECISION_SECONDS,
    LEAVE_SECONDS,
)
from protocol.ports import ObjectStore, Transport
from protocol.settings import bare
from protocol.task_selection import TaskSelection

if TYPE_CHECKING:
    from types import TracebackType

    from participant.clients.backend import InputOptions
    from participant.runtime.execution.steps.runner import StepRunner
    from participant.runtime.lifecycle.database_mode.open_database import OpenDatabase
    from protocol.control.messages import Consult, Consulted, Waiter


class Participant(Lifecycle, UndoMethods):
    """A process's agents as a member of a cluster; an async context manager.

    ::

        async with Participant(Buyer("main"), folder="./shop") as participant:
            async for event in participant.events():
                ...

    Most programs need at most seven parameters: `agents` or `hosts` for what runs, `folder` or `database` for where it
    is stored, `http`, `sources` and `sinks`. `ParticipantConfig` describes `database` and the other settings that are
    not listed here.

    Args:
        agents: Hosted here; their ids are unique in the cluster.
        folder: The only setting that a program needs. A new folder keeps everything of a program in folder mode, with
            the coordinator in its own process. A folder of ``cleancut keys init`` has the settings of that cluster.
            The default `id` is ``main``. The default `durability` is ``turn`` for a program in folder mode.
            Tests may give a `LocalFolder`, which replaces only the folder that `local` names.
        http: ``host:port`` where a program in folder mode, or one with a `database`, serves the HTTP API, such as
            ``127.0.0.1:7400``. Clients on the same machine do not need it.
        http_hosts: Host names that the API accepts, besides ``localhost`` and IP addresses.
        allow_plain_http: Allow `http` beyond loopback. It has no TLS, so access tokens and state travel unencrypted.
        messages: Optional. Messages of these types wait, instead of being refused, if nobody hosts their target's kind.
        takes: Kinds of agents that this participant can take over from an unavailable one: classes, which are called
            with the agent's name, or a mapping from kind to such a factory.
        hosts: Classes of on-demand agents, which the first message to ``kind/name`` creates; or a mapping from class
            to a factory that takes the name. Participants that host the same kind share its agents.
        sinks: Where agents here emit to (`Context.emit`). Each participant whose agents emit to a sink needs it, under
            the same name.
        sources: Streams that feed agents: see `cleancut.streams`. Participants with the same source share its splits.
        hooks: Context managers that wrap each turn and step, for traces and metrics: see `Hook`.
        rules: Invariants over all agents of the cluster, evaluated here on each committed epoch: see `rule`.
        quantities: A name -> a `Quantity`, whose total is computed here in each epoch, for the web UI and `/metrics`.
        control: In place of a connection to `coordinators`; for tests.
        wire: In place of the transport that `transport` names; for tests.
        clock: In place of the loop's time; for tests.
        boot_id: Hex digits that name this run of the process, in place of random ones; for tests.
        observer: Called for everything that happens, at once; for tests.

    Raises:
        ConfigError: A setting is wrong or unknown.
    """

    def __init__(
        self,
        *agents: Agent,
        hosts: Iterable[type[Agent]] | Mapping[type[Agent], Callable[[str], Agent]] = (),
        folder: str | os.PathLike[str] | LocalFolder | None = None,
        database: str | None = None,
        strict: bool | int = ParticipantConfig.strict,
        http: str = "",
        sources: Iterable[Source] = (),
        sinks: Iterable[Sink] = (),
        id: str = "",  # noqa: A002 - the word that users know
        cluster: str = "",
        coordinators: Sequence[str] = ParticipantConfig.coordinators,
        transport: str = ParticipantConfig.transport,
        mqtt_ca_file: str | None = ParticipantConfig.mqtt_ca_file,
        mqtt_cert_file: str | None = ParticipantConfig.mqtt_cert_file,
        mqtt_key_file: str | None = ParticipantConfig.mqtt_key_file,
        store: str | ObjectStore = ParticipantConfig.store,
        local: str | None = ParticipantConfig.local,
        log: str | None = ParticipantConfig.log,
        durability: Literal["", "epoch", "turn"] = "",
        effects: str | EffectBackend = ParticipantConfig.effects,
        settled_ledgers: Sequence[str] = ParticipantConfig.settled_ledgers,
        ca_file: str | None = ParticipantConfig.ca_file,
        secret_file: str | None = ParticipantConfig.secret_file,
        secret: bytes | None = ParticipantConfig.secret,
        listen: str = ParticipantConfig.listen,
        advertise: str = ParticipantConfig.advertise,
        targets: Sequence[str] | None = ParticipantConfig.targets,
        expire_keys: bool = ParticipantConfig.expire_keys,
        keep_tokens: float | str | None = ParticipantConfig.keep_tokens,
        allow_cloudpickle: bool = ParticipantConfig.allow_cloudpickle,
        max_concurrent_epochs: int = ParticipantConfig.max_concurrent_epochs,
        recording_bytes_max: int = ParticipantConfig.recording_bytes_max,
        in_flight_bytes_max: int = ParticipantConfig.in_flight_bytes_max,
        input_log_bytes_max: int = ParticipantConfig.input_log_bytes_max,
        max_steps: int = ParticipantConfig.max_steps,
        new_kinds: Sequence[str] = ParticipantConfig.new_kinds,
        idle_after: float | str | timedelta | None = ParticipantConfig.idle_after,
        own_checkpoints: int | str | bool | None = ParticipantConfig.own_checkpoints,
        allow_lost_input: bool = ParticipantConfig.allow_lost_input,
        http_hosts: Sequence[str] = (),
        allow_plain_http: bool = False,
        messages: Iterable[type] = (),
        takes: Iterable[type[Agent]] | Mapping[str, Callable[[str], Agent]] = (),
        hooks: Iterable[Hook] = (),
        rules: Iterable[Rule] = (),
        quantities: Mapping[str, Quantity] | None = None,
        control: Control | None = None,
        wire: Transport | None = None,
        clock: Clock | None = None,
        boot_id: str = "",
        observer: Observer | None = None,
        **unknown: Never,  # so type checkers refuse a misspelt setting, and the error here names the right one
    ) -> None:
        arguments = dict(locals())
        check_interpreter()
        if unknown:
            raise _no_setting(next(iter(unknown)))
        settings = {setting.name: arguments[setting.name] for setting in fields(ParticipantConfig)}
        del settings["database"]  # It may come from the environment, and is resolved below.
        own_folder: OpenFolder | None = None
        port = ApiPort.of(http, http_hosts, allow_plain=allow_plain_http) if http else None
        own_database: OpenDatabase | None = None
        moved = None
        given = [name for name, value in settings.items() if value]
        # Tests that bring their own connections never go to the database of their environment.
        if database or (database is None and control is None and bare(os.environ.get("CLEANCUT_DATABASE", ""))):
            from participant.runtime.lifecycle.database_mode.settings import complete

            settings, moved = complete(settings, database, folder if isinstance(folder, str | os.PathLike) else None)
            folder = None
        elif isinstance(folder, str | os.PathLike):
            named = NamedFolder(folder)
            folder = None
            settings = named.complete(settings)
            own_folder = OpenFolder(named, named=bool(id), port=port)
        elif not id and not cluster:
            raise ConfigError(
                "folder",
                "missing: pass folder='./shop', database='postgresql://...', or id, cluster and the other settings",
            )
        if port is not None and "database" not in settings and not (own_folder and own_folder.alone):
            raise ConfigError("http", "is for a program in folder mode; in a cluster the coordinators offer the API")
        if log and own_folder is not None and own_folder.alone:
            raise ConfigError("log", "is for a cluster; a program in folder mode keeps its log in its folder")
        durability_setting: dict[str, Any] = {"durability": settings["durability"] or "epoch"}
        config = ParticipantConfig(**settings | durability_setting)
        if config.database:
            from participant.runtime.lifecycle.database_mode import open_database

            own_database = open_database.OpenDatabase(config, named=given, port=port, moved=moved)
        program = Program(
            agents,
            messages=messages,
            takes=takes,
            hosts=hosts,
            sinks=sinks,
            sources=sources,
            hooks=hooks,
            rules=rules if quantities is None else [*listed_rules(rules), *quantity_rules(quantities)],
            allow_cloudpickle=config.allow_cloudpickle,
        )
        program.check_durability(config.durability)
        super().__init__(
            config,
            program,
            own_folder=own_folder,
            own_database=own_database,
            names_durability=bool(durability),
            control=control,
            wire=wire,
            clock=clock,
            folder=folder,
            boot_id=boot_id,
            observer=observer,
        )
        self._client: Client | None = None

    @property
    def client(self) -> Client:
        """A `Client` for the whole cluster, whose calls need no HTTP. It works while this participant runs."""
        if self._client is None:
            from participant.clients.local_backend import ParticipantBackend

            self._client = client_with(ParticipantBackend(self))
        return self._client

    @on_own_loop
    async def _consult(self, request: Consult) -> Consulted:
        """Serve a request of `client` as if a coordinator had sent it."""
        self._lifetime.check()
        if self._lifetime.ended.is_set():
            raise Refused("ended", f"{self.id} has ended, and its client with it")
        return await self._running().operator_answers.answer(request)

    async def _release(self) -> None:
        try:
            await super()._release()
        finally:
            if self._client is not None:
                await self._client.close()

    async def __aenter__(self) -> Self:
        """Open the ports and the store, and connect in the background. Agents run once this is a member.

        For a program in folder mode, this returns when the agents have their state. So it does for a
        worker with `database` that declares agents, although another worker may have them.

        If the program has no handler for SIGTERM, that signal makes the participant `leave`, and then ends the process.

        Raises:
            ConfigError: A port or the folder is taken, or the store or the secret cannot be used.
            StoreError: The store does not work.
            RecoveryError: A program in folder mode cannot load what its folder holds.
        """
        if self._entered:
            raise ConfigError("participant", "a Participant can be started only once; create a new one")
        self._entered = True
        self._own_loop = OwnLoop()
        # Not earlier: a web server may fork one worker after the other from a process that has made this object.
        self._boot_id = self._boot_id or secrets.token_hex(16) + NOTED
        redefinition.starts(self, self._program.classes)
        participant = weakref.proxy(self)
        self._program.client = self._program.client or (lambda: participant.client)
        keep_logs_plain()
        try:
            await self._start()
            if self._rejoin is not None and self._program.agents and not self._serves:
                await self.wait_member()
        except BaseException:
            await self._release()
            raise
        if self._is_real:
            SIGNALS.started(self, self._terminate)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Shut down gracefully, as ``leave(drain=False)`` does. For another timeout, call `leave` first.

        A participant with none of `folder`, `local` and `log` does not leave by itself, and stops as in `abort`.

        Raises:
            SnapshotError: The participant had ended before with this error, such as `FencedError`, and the body raised
                nothing.
        """
        if self._own_loop is not None and self._own_loop.forked:
            return  # all that is open belongs to the parent
        try:
            await SIGNALS.stops(self)
        finally:
            await self._close()
        if error is None:
            self._lifetime.check()

    @on_own_loop
    async def abort(self) -> None:
        """Stop without leaving. The cluster, or the next start, then recovers as after a crash."""
        await self._close(leave=False)

    async def run(self, *, timeout: float = LEAVE_SECONDS) -> None:
        """Serve until SIGTERM or SIGINT, then `leave`: ``asyncio.run(participant.run())``.

        This starts and stops the participant, unless ``async with`` does. A second signal ends the process at once.

        Args:
            timeout: Seconds for leaving.

        Raises:
            TimeoutError: Leaving took longer, or the coordinators have gone. The cluster then recovers as from a crash.
            SnapshotError: The participant could not start, or has ended with this error.
        """
        self._serves = True
        with SIGNALS.caught(self) as stop:
            self._given_up = stop.is_set
            async with nullcontext() if self._entered else self:
                await self._lifetime.wait_or_end(stop)
                await self._leave_if_registered(timeout)

    # --- events and membership ----------------------------------------------------------------------------------------

    async def events(self) -> AsyncIterator[ParticipantEvent]:
        """Events from now on, until the participant ends. Any event loop of the process may listen.

        Raises:
            SnapshotError: The participant failed, for example because it was fenced, or its id or secret was rejected.
        """
        if self._own_loop is not None:
            self._own_loop.require_process()
        async with aclosing(self._events.listen()) as events:
            async for event in events:
                yield event
        self._lifetime.check()

    @on_own_loop
    async def wait_member(self) -> None:
        """Wait until this participant is a member of the cluster and its agents run.

        Raises:
            SnapshotError: The participant has ended instead.
        """
        await self._lifetime.wait(self._lifetime.member)
        if self._driver is not None and self._driver.steps is not None:
            await self._driver.steps.questions.wait_checked()

    @on_own_loop
    async def wait_idle(self) -> None:
        """Wait until no turn runs or can begin here, and other participants have acknowledged all that was sent."""
        await self._running().wait_idle()

    def task(self, token: str) -> TaskHandle:
        """Return a handle for everything that the input with this token has caused, on any worker."""
        return TaskHandle(token, self._ask_about_task)

    @on_own_loop
    @retry_after_restart
    async def _ask_about_task(self, token: str, action: TaskAction, seconds: float | None) -> TaskStatus:
        driver = self._running()
        await driver.lifetime.wait(driver.lifetime.member)
        return await driver.local_tasks().requests.send(token, action, seconds)

    @on_own_loop
    @retry_after_restart
    async def _act_on_tasks(self, action: TaskAction, selection: TaskSelection) -> BulkResult:
        driver = self._running()
        await driver.lifetime.wait(driver.lifetime.member)
        return await driver.local_tasks().requests.send_bulk(action, selection)

    @on_own_loop
    @retry_after_restart
    async def _take_epoch(self, reason: str, waiter: Waiter = "") -> int:
        driver = self._running()
        return await take_epoch(driver.core, driver.events, reason, waiter)

    @on_own_loop
    @retry_after_restart
    async def wait_quiet(self, *, timers: bool = False, timeout: float | None = 60) -> int:
        """Wait until the whole team has nothing left to do, as `Client.wait_quiet` does."""
        driver = self._running()
        return await until_quiet(
            partial(check_for_work, driver.core, driver.events, driver.store, timers=timers), timeout
        )

    @on_own_loop
    async def leave(self, *, timeout: float = LEAVE_SECONDS, drain: bool = True, keep_agents: bool = True) -> None:
        """Leave the cluster gracefully, as for a deploy. Nothing is rolled back or lost.

        The participant takes no more input. Running steps finish, and each turn is suspended before its next step. A
        last epoch saves the agents with their turns, messages and timers. They continue at the next participant that
        declares them, or that takes their kind. Messages to them wait meanwhile.

        Args:
            timeout: Seconds. The last three, or at most a third, are reserved for the epoch. A step or handler that
                still runs then is interrupted, as by a crash. New steps start for up to six seconds, plus two thirds
                of the time beyond 30 s.
            drain: First handle the messages that are here, for at most a third of the time.
            keep_agents: False: the agents end permanently, with the messages that they have not handled. `drain` then
                waits until there is none.

        Raises:
            TimeoutError: It took longer, and the participant is still a member. If it has stopped its agents already,
                it leaves with the next epoch that commits.
            Refused: Outside edits of a workspace cannot be saved, so the participant stays (``unsaved-edits``).
            SnapshotError: The participant has ended instead.
        """
        await self._drained_restart.wait()
        async with self._leaving() if keep_agents else nullcontext():
            departure = self._running().departure
            await (departure.hand_over if keep_agents else departure.discard)(seconds=timeout, drain=drain)

    # --- input --------------------------------------------------------------------------------------------------------

    @on_own_loop
    @retry_after_restart
    async def ingest(
        self,
        agent: str,
        message: object,
        *,
        token: str = "",
        when_busy: WhenBusy = "wait",
        headers: Mapping[str, str] | None = None,
        labels: Mapping[str, str] | None = None,
        call: bool = False,
        timeout: float | None = None,
    ) -> Taken:
        """Send external input to an agent anywhere in the cluster.

        With a folder for local files (`local`), the input is durable when this returns. It survives crashes and
        rollbacks: if a rollback undoes its work, the agent handles it again. Without a folder, the input is lost when
        its work is rolled back.

        Args:
            agent: ``kind/name``.
            message: Of a type that this participant knows.
            token: An idempotency key, unique to this input. If you are unsure whether an input was accepted, send it
                again with the same key: it is handled once. This requires local storage. The key is known to the
                participant that accepted it, and to one that takes over its agents from an epoch with this input. So
                retry at the same participant, or always use the coordinators' API.
            when_busy: What happens if the agent has other work. ``wait``: this input waits behind it. ``cancel``: the
                current turn and all inputs that wait are cancelled first. ``refuse``: this input is refused.
            headers: Strings that this turn and all turns caused by it see as `Context.headers`: at most 32, 4 KiB in
                total. The current OpenTelemetry span is added as ``traceparent``. A duplicate's headers are ignored.
            labels: Search terms for ``cleancut task list --label customer=ann``: at most 16, of 254 bytes each.
            call: The agent keeps its reply and its stream: `call` or `stream` with the same token gets them later.
            timeout: Seconds; None: no limit.

        Raises:
            Overloaded: Too much is in flight here, waits for agents that nobody hosts, or has not been committed yet.
                Try again later.
            Refused: The participant has not started, is leaving, or has no channel to the agent. ``token-conflict``:
                the token came before with another agent or message. ``agent-busy``: see `when_busy`.
                ``unknown-outcome``: the time is up, and the input may have been taken.
            LimitExceeded: The message is too long, or the token, the headers or the labels are not legal.
            Unsavable: The message's type is not known here, or a part of it cannot be saved.
            IllegalName: `agent` is not a valid agent id.
            StoreError: The local disk does not work. The participant ends. While the disk is only full, this waits.
        """
        caller = self._running().caller
        all_headers = input_headers(headers, labels)
        if call:
            caller.reject_read(agent, message)
        if timeout is None:
            return await caller.take(agent, message, token, when_busy, call=call, headers=all_headers)
        async with _within(timeout, "ingest"):
            return await caller.take(agent, message, token, when_busy, call=call, headers=all_headers)

    @overload
    async def call[T](self, agent: str, message: Request[T], **options: Unpack[InputOptions]) -> T: ...
    @overload
    async def call[T](self, agent: str, message: object, *, answer: type[T], **options: Unpack[InputOptions]) -> T: ...
    @overload
    async def call(
        self, agent: str, message: object, *, answer: object = None, **options: Unpack[InputOptions]
    ) -> Any: ...  # noqa: ANN401 - the handler's own type
    @on_own_loop
    @retry_after_restart
    async def call(
        self,
        agent: str,
        message: object,
        *,
        answer: object = None,
        token: str = "",
        timeout: float | None = 60,
        when_busy: WhenBusy = "wait",
        headers: Mapping[str, str] | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> Any:
        """As `ingest`, and return what the agent's handler returns, once no crash can undo its turn.

        A read-only handler answers immediately, and the message is not logged as input.

        Args:
            agent: ``kind/name``.
            message: As for `ingest`.
            answer: The type of the reply; as for `Context.call`.
            token: As for `ingest`. The same token gets the same reply, also after a timeout or a restart.
            timeout: Seconds; None: no limit.
            when_busy: As for `ingest`.
            headers: As for `ingest`.
            labels: As for `ingest`.

        Raises:
            CallCancelled: The message was cancelled.
            Rejected: The handler has raised it.
            CallTimeout: No reply came in time. The agent still handles the message, if it was taken.
            CallFailed: The message is a dead letter, or the token came before and no reply is kept.
            SnapshotError: As for `ingest`, or the participant has ended meanwhile.
        """
        return await self._running().caller.call(
            agent,
            message,
            token=token,
            seconds=timeout,
            wanted=answer,
            when_busy=when_busy,
            headers=input_headers(headers, labels),
        )

    def stream(
        self,
        agent: str,
        message: object,
        *,
        answer: object = None,
        item: object = None,
        token: str = "",
        after: str = "",
        timeout: float | None = None,
        when_busy: WhenBusy = "wait",
        headers: Mapping[str, str] | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> Stream:
        """As `call`, with what the agent streams meanwhile: ``async for item in stream``, and then ``stream.reply``.

        Args:
            agent: ``kind/name``.
            message: As for `ingest`. It is sent when the loop begins.
            answer: As for `call`.
            item: The type of the items. Without it, those whose class is not known here come as plain data.
            token: As for `call`. With the token of a call that runs, this listens to that one.
            after: `Stream.last_id` of an earlier listener: only what has come since.
            timeout: Seconds for the whole call; None: no limit.
            when_busy: As for `ingest`.
            headers: As for `ingest`.
            labels: As for `ingest`.
        """
        if self._own_loop is not None:
            self._own_loop.require("stream")
        caller = self._running().caller
        if self._rejoin is not None:
            from participant.runtime.lifecycle.database_mode.rejoin import RejoiningStream

            options = {"seconds": timeout, "wanted": answer, "when_busy": when_busy}
            source = RejoiningStream(
                self._rejoin, agent, message, token, headers=input_headers(headers, labels), **options
            )
            return Stream(
                agent, message, call=source.call, read=source.read, close=source.close, item=item, after=after
            )
        call = partial(caller.call, agent, message, token=token, seconds=timeout, wanted=answer, when_busy=when_busy)
        feed = caller.feed(agent, token)
        all_headers = input_headers(headers, labels)
        return Stream(
            agent,
            message,
            call=lambda on_accepted: call(headers=all_headers, on_accepted=on_accepted, feed=feed),
            read=partial(caller.read_stream, agent, feed),
            close=feed.close,
            item=item,
            after=after,
        )

    @on_own_loop
    @retry_after_restart
    async def cancel(self, agent: str, token: str | None = None, *, timeout: float | None = None) -> bool:
        """Cancel the current turn of an agent anywhere in the cluster, or the input with this token.

        The handler's wait raises ``asyncio.CancelledError``, with `Context.cancelled` set. The turn is undone, and its
        caller gets `CallCancelled`, unless the handler catches that and returns. A message that still waits is dropped.
        A running side effect ends first, and a turn whose side effects stand is not undone (`Context.write_off`).
        The cancellation is as durable as an input when this returns; the turn may take a moment longer to end.

        Args:
            agent: ``kind/name``.
            token: The token of an input. If that has not come yet, it is cancelled when it comes.
            timeout: Seconds; None: no limit.

        Returns:
            Whether a message was running or waiting, and is cancelled now.

        Raises:
            Refused: The agent has no reachable host. With ``unknown-outcome``, the cancellation may have arrived.
            SnapshotError: As for `ingest`.
        """
        async with _within(timeout, "cancel"):
            return await self._running().caller.cancel(agent, token)

    def ingest_nowait(
        self,
        agent: str,
        message: object,
        *,
        headers: Mapping[str, str] | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> None:
        """Like `ingest`, but without waiting for the disk. The input is lost if its work is rolled back.

        From another thread it raises `Refused`, because a refusal could not reach the caller: use `ingest`.
        """
        own = self._own_loop
        gate = self._running().input
        all_headers = input_headers(headers, labels)
        if own is not None and not own.is_current():
            own.require_process()
            raise Refused(
                "other-loop",
                checks.UNCONFIRMED_INPUT.describe(
                    "ingest_nowait from another thread cannot report a refused message, which would be lost. "
                    "Use `await participant.ingest(...)`, or a BlockingClient"
                ),
            )
        if self._rejoin is not None and self._rejoin.is_rejoining:
            raise Overloaded(f"{self.id} was replaced, and is joining again: try again, or use ingest, which waits")
        gate.take_volatile(agent, message, all_headers)

    # --- steps and questions ------------------------------------------------------------------------------------------

    def questions(
        self, agent: str = "", *, partial: bool = False, timeout: float | None = None
    ) -> tuple[Question, ...]:
        """Questions of agents here that nobody has answered yet; with `agent`, only that one's.

        `partial` and `timeout` are those of `Client.questions`. They change nothing here, since this waits for nobody.
        """
        del partial, timeout
        only = agent and agent_id(agent)
        if self._driver is None or self._own_loop is None:
            return ()
        self._own_loop.require_process()
        now = self._driver.clock.now()
        sleeping = self._driver.sleeping
        turns = ((sleeper.agent, sleeper.turn) for sleeper in sleeping.find(agent=only)) if only else sleeping.all()
        interrupted = tuple(interrupted_questions(self._driver.steps, only))
        roster = self._program.roster
        # A copy, because another thread may be asking.
        hosts = tuple(filter(None, [roster.by_id.get(only)]) if only else roster.hosts)
        awake = tuple(
            Question.of(host.id, question, now, input_token_of(host, question))
            for host in hosts
            for question in tuple(host.questions.values())
            if not question.unconfirmed
        )
        asleep = (question for name, turn in turns for question in questions_of(name, turn, now))
        by_token = {question.token: question for question in (*interrupted, *asleep, *awake)}
        last = () if self._driver.steps is None else self._driver.steps.questions.unanswerable(hosts)
        return tuple(sorted(by_token.values(), key=lambda question: question.token in last))

    @on_own_loop
    @retry_after_restart
    async def answer(self, token: str, value: object, *, timeout: float | None = None) -> AnswerResult:
        """Answer a question durably. The first answer wins, and the result says whether this was the first.

        Raises:
            Refused: There is no such question, or no effect ledger. ``unknown-outcome``: `timeout` seconds have passed,
                and the answer may have been taken.
            Unsavable: The value does not have the type that the question wants. The question stays open.
        """
        async with _within(timeout, "answer"):
            return await answer(self._effect_ledger(), token, value)

    @on_own_loop
    @retry_after_restart
    async def effects(self, *states: State) -> tuple[Entry, ...]:
        """List effect ledger entries in these states; by default, open questions and running or in-doubt steps."""
        ledger = self._effect_ledger()
        return tuple(await (ledger.entries(states) if states else ledger.decisions.open_entries()))

    @on_own_loop
    @retry_after_restart
    async def settle(self, token: str, settlement: Settlement, *, attempt: str = "") -> Entry:
        """Decide the outcome of a step that is in doubt or has diverged. Its turn then resumes.

        Args:
            token: The step's token, from the event `StepInDoubt` or `TurnDiverged`, or from `effects`.
            settlement: `Happened(result)`, `DidNotHappen()` or `TakeRecorded()`.
            attempt: The `Entry.attempt` that was checked. Pass it if a person decides, or if the call may be repeated.
                Without it, a second `DidNotHappen()` would apply to the attempt that the first has allowed.

        Returns:
            The entry as it is now. If it was settled before, the earlier settlement counts.

        Raises:
            Refused: There is no such step, no turn is parked on it, it has been tried again since `attempt`, or there
                is no effect ledger.
            Unsavable: The result does not have the type that the step returns. Nothing is settled.
        """
        entry = await settle(
            self._effect_ledger(), self._program.roster.work.busy(), token, settlement, attempt=attempt
        )
        self._running().settled(token)
        return entry

    @on_own_loop
    async def prune_effects(self, oldest_epoch: int) -> int:
        """Delete entries of the effect ledger that no restore can need, if epochs before this one are not kept.

        Their keys are forgotten, too: a step that comes with one later is done again.

        Returns:
            How many entries were deleted.

        Raises:
            Refused: There is no effect ledger.
        """
        return await self._effect_ledger().retention.prune(oldest_epoch)

    @property
    def parked(self) -> tuple[Parked, ...]:
        """Turns here that wait for a decision from outside."""
        return tuple(host.parked for host in self._program.roster.hosts if host.parked is not None)

    def _effect_ledger(self) -> StepRunner:
        steps = self._running().steps
        if steps is None:
            raise Refused("no-effects", f"{self.id} has no effect ledger: set local=... or effects=...")
        return steps

    # --- dead letters and stopped agents ------------------------------------------------------------------------------

    @property
    def dead_letters(self) -> tuple[DeadLettered, ...]:
        """Dead letters of the agents here, oldest first."""
        letters = [(host, letter) for host in self._program.roster.hosts for letter in host.dead_letters.all()]
        return tuple(dead_lettered(*pair) for pair in sorted(letters, key=lambda pair: pair[1].at))

    @property
    def stopped(self) -> dict[str, str]:
        """Agents here that have stopped, each with the reason."""
        return {host.id: stop_reason(host) for host in self._program.roster.hosts if host.stopped}

    @on_own_loop
    async def retry_dead_letters(
        self, ids: Iterable[str] | None = None, *, agent: str = "", timeout: float = DECISION_SECONDS
    ) -> Decided:
        """Redeliver the dead letters of local agents, oldest first. Their completed steps are not repeated.

        Args:
            ids: Only those with these ids (`DeadLettered.id`). None: all, except outputs that a sink may already have.
            agent: Only those of this agent.
            timeout: Seconds to wait until no crash undoes the retry. It takes effect at once in any case.

        Raises:
            Refused: The agents are not running, because the participant is starting, leaving or rolling back.
        """
        failures = self._running().failures
        return await failures.decide(failures.find_to_retry(ids, agent), retry=True, seconds=timeout)

    @on_own_loop
    async def drop_dead_letters(
        self,
        ids: Iterable[str] | None = None,
        *,
        agent: str = "",
        timeout: float = DECISION_SECONDS,
        standing: Mapping[str, Sequence[str]] | None = None,
    ) -> Decided:
        """Delete dead letters of agents here. The other arguments are those of `retry_dead_letters`.

        If a dead letter has an unfinished saga, `standing` must map its id to its `DeadLettered.standing`.

        Raises:
            Refused: It does not, so nothing was dropped.
        """
        failures = self._running().failures
        return await failures.decide(failures.find(ids, agent), retry=False, seconds=timeout, standing=standing)

    @on_own_loop
    async def forget_agent(self, agent: str, *, timeout: float = DECISION_SECONDS) -> Decided:
        """Delete an on-demand agent with its state, timers, mailbox and dead letters. A later message recreates it.

        `timeout` is as for `resume_agent`.

        Raises:
            Refused: Its shard is not here, or a program has declared it.
        """
        return await self._running().failures.forget(agent, seconds=timeout)

    @on_own_loop
    async def resume_agent(self, agent: str, *, timeout: float = DECISION_SECONDS) -> Decided:
        """Start a stopped agent again, with the message that it stopped at. `timeout` is as for `retry_dead_letters`.

        Raises:
            Refused: The agent is not here, has too many dead letters, or the agents are not running.
        """
        return await self._running().failures.resume(agent, seconds=timeout)

    # --- status -------------------------------------------------------------------------------------------------------

    @property
    def dry_run(self) -> bool:
        """Whether the cluster is a fork that runs no steps and writes to no sinks. Valid after startup."""
        return self._driver is not None and self._driver.dry_run

    @property
    def agents(self) -> tuple[Agent, ...]:
        """The agents that are hosted here. Read them only."""
        return tuple(
            host.agent for host in self._program.roster.hosts if host.stored_snapshot is None and not host.forgotten
        )

    @property
    def retrying(self) -> tuple[Retrying, ...]:
        """Messages to agents here that have failed and wait for their next attempt."""
        return tuple(retry for host in self._program.roster.hosts for retry in host.retrying())

    @property
    def incarnation(self) -> int:
        """The incarnation that this participant is in; 0: none yet."""
        return 0 if self._driver is None else self._driver.machine.incarnation

    @property
    def session(self) -> int:
        """The session of this participant; 0: it is not registered."""
        return 0 if self._driver is None else self._driver.machine.session

    @property
    def busy(self) -> bool:
        """Whether a turn runs or can begin, or a message is about to be sent."""
        return self._driver is not None and self._driver.busy

    @property
    def outgoing_bytes(self) -> int:
        """Bytes that were sent to other participants and are not acknowledged yet."""
        return 0 if self._driver is None else self._driver.machine.outgoing_bytes

    @property
    def record_ns_max(self) -> int:
        """The longest time for which a cut has blocked this participant's event loop, in nanoseconds."""
        return 0 if self._driver is None else self._driver.record_ns_max

    @property
    def address(self) -> str:
        """Where peers reach this participant."""
        return self._running().wire.address

    @property
    def http_address(self) -> str:
        """The bound ``host:port`` of the HTTP API requested with `http`, or "" if there is none."""
        own = self._open_folder if self._open_database is None else self._open_database.coordinator
        return "" if own is None else own.http_address

    def statistics(self) -> dict[str, int]:
        """Counters since the start, and the current size of what is held in memory."""
        return self._running().statistics()


@asynccontextmanager
async def _within(seconds: float | None, operation: str) -> AsyncIterator[None]:
    if seconds is not None:
        nanoseconds(seconds, operation)
    limit = asyncio.timeout(seconds)
    try:
        async with limit:
            yield
    except TimeoutError:
        if not limit.expired():
            raise
        text = f"{operation} has no answer after {seconds:g} s: run `cleancut status` to see what is blocking it"
        raise Refused(UNKNOWN_OUTCOME, text) from None


def _no_setting(name: str) -> ConfigError:
    from difflib import get_close_matches

    known = inspect.getfullargspec(Participant.__init__).kwonlyargs
    close = get_close_matches(name, known, n=1, cutoff=0.7)
    close = ["folder"] if name in {"dir", "directory", "path"} else close
    return ConfigError(name, f"is not a setting of a participant{f'; did you mean {close[0]}?' if close else ''}")

"""Serves *reads*: calls to read-only handlers, which run alongside turns (`participant.agents.reading`).

Rules:
    * A read bypasses the mailbox and the log, and does not wake or create its agent. It can therefore be lost, and the
      caller retries. Between agents it travels as a signal, a message that the runtime handles itself.
    * A caller that does not know that a message is a read sends an ordinary request. That is also answered immediately,
      with the answer marked as a read. The request stays in the mailbox, so it cannot be lost.
    * During a restore or handover, the agent's class is taken from the program. If it is unknown, the call waits.
    * A client is shown only what stays true (P24): see `Reads.answer_client`. An answer to an agent needs no such rule.
      Its channel waits for the turn log, and a rollback undoes the reader too.
"""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import logging
import os
from contextlib import suppress
from datetime import UTC, datetime
from functools import cached_property, lru_cache, partial
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from participant.agents.agent import Agent, Handler
from participant.agents.calls.answer_types import encode_answer, returned_by
from participant.agents.calls.answers import failure_message, rejection, rejection_in
from participant.agents.hosting.host import AgentHost, decode_envelope
from participant.agents.in_threads import THREAD_HOOKS
from participant.agents.messaging import redefinition
from participant.agents.messaging.message_types import nearest, subclasses_of
from participant.agents.persistence.carried import MissingKind
from participant.agents.persistence.loading import needs_other_code
from participant.agents.persistence.migration_turn import load_at_once
from participant.runtime.api.ingress.reply_json import document_of
from participant.runtime.base.part import Part
from participant.runtime.base.threads import in_thread
from participant.runtime.shared.program import Program, make_agent
from participant.snapshots.loading import read_agent
from participant.state.encoding.serializers import allow_own_pickle
from participant.state.fields import CutClock
from protocol.calls import ANSWER_TYPE, FAILED, FOLLOW_TYPE, LOOK_TYPE, READ_TYPE, UNDO_PREFIX, Answer
from protocol.control.alerts import one_line
from protocol.envelope import OUTSIDE, Envelope
from protocol.epochs.documents import loaded_refs
from protocol.epochs.packs import ChunkReader
from protocol.errors import (
    FencedError,
    LimitExceeded,
    LocalProtocolError,
    Overloaded,
    RecoveryError,
    Refused,
    SnapshotError,
    StoreError,
    describe,
)
from protocol.ids import MESSAGE_ID_BYTES, agent_id
from protocol.limits import (
    CONTENT_BYTES_MAX,
    CONTROL_BYTES_MAX,
    MESSAGE_BYTES_MAX,
    READ_SECONDS,
    READS_MAX,
    REASON_CHARS_MAX,
    WAKE_READERS_MAX,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from participant.machine.events import EnterTopology
    from participant.runtime.api.ingress.followers import Followers
    from participant.runtime.api.ingress.replies import Replies
    from participant.runtime.api.ingress.streams import Streams
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler
    from participant.runtime.execution.sleep.sleepers import Sleepers
    from participant.runtime.execution.sleep.sleeping_turns import SleepingTurns
    from participant.runtime.execution.turn_log.log import TurnLog
    from participant.runtime.execution.unsaved_changes import UnsavedChanges
    from participant.runtime.shared.core import Core
    from participant.runtime.shared.lease import LeaseManager
    from protocol.control.messages import Ingest
    from protocol.epochs.manifest import AgentSnapshot
    from protocol.epochs.sleeping_turns import SleepingTurn
    from protocol.headers import Headers
    from protocol.ports import ObjectStore

log = logging.getLogger("cleancut.participant")

_PAUSE_SECONDS: Final = 0.02
_HELD_PAUSE_SECONDS: Final = 0.25
"""How often a read that needs other code checks whether its agent has moved."""
_HEAD_BYTES_MAX: Final = 4096
"""Bytes reserved for the envelope of an answer."""


class _ReadContext:
    def __init__(
        self,
        request: Envelope,
        wall: Callable[[], int],
        open_work: Callable[[], tuple[AgentHost | None, SleepingTurn | None]],
    ) -> None:
        self.open_work = open_work
        self.message_id = request.id
        self.source = request.source
        self._wall = wall
        self.origin = request.origin
        self.headers = dict(request.headers)

    def now(self) -> datetime:
        return datetime.fromtimestamp(self._wall() / 1e9, UTC)


class Reads(Part):
    def __init__(
        self,
        core: Core,
        program: Program,
        scheduler: TurnScheduler,
        sleepers: Sleepers,
        store: ObjectStore,
        *,
        sleeping: SleepingTurns,
        replies: Replies,
        lease: LeaseManager,
        turn_log: TurnLog | None,
        unsaved: UnsavedChanges,
        allow_cloudpickle: bool,
    ) -> None:
        self._lease = lease
        self._turn_log = turn_log
        self._unsaved = unsaved
        self._replies = replies
        self._core = core
        self._program = program
        self._scheduler = scheduler
        self._sleepers = sleepers
        self._sleeping = sleeping
        self._store = store
        self._allowed = allow_own_pickle() if allow_cloudpickle else None
        self._context = contextvars.copy_context()
        self._loading = asyncio.Semaphore(WAKE_READERS_MAX)
        self._hosted = {kind: cls for cls in program.classes for kind in cls.__cleancut_kinds__}
        self._declared: dict[str, type[Agent]] = {agent.id: type(agent) for agent in program.agents}
        self._reported: dict[tuple[str, str], bool] = {}
        """Whether (kind, message type) is a read, as reported by a host in the current topology."""
        self._halts = self._count = self._failures = 0
        self.serving: set[tuple[bytes, int]] = set()
        """Reads in progress for other agents, as (request id, number of rollback halts at its start)."""

    # --- which messages are reads -------------------------------------------------------------------------------------

    def class_of(self, agent: str) -> type[Agent] | None:
        """The class of an agent that is here, or would begin here."""
        if (host := self._core.roster.get(agent)) is not None and host.stored_snapshot is None:
            return type(host.agent)
        return self._hosted.get(agent.partition("/")[0]) if agent in self._core.machine.router.shards else None

    def _class_here(self, agent: str) -> type[Agent] | None:
        """The agent's class on this participant, or None if only calling its factory would reveal it."""
        if (cls := self.class_of(agent) or self._declared.get(agent)) is not None:
            return cls
        kind = agent.partition("/")[0]
        program = self._program
        return (
            self._hosted.get(kind) if kind in program.hosted or isinstance(program.factories.get(kind), type) else None
        )

    def _may_arrive(self, agent: str) -> bool:
        """Whether an agent is not here, and a restore or a handover that is in progress may bring it."""
        core = self._core
        machine = self._core.machine
        if self._scheduler.running and not machine.router.is_moving(agent):
            return False
        stays = not (core.lifetime.ended.is_set() or machine.leaving or machine.suspending)
        known = agent in self._declared or agent.partition("/")[0] in self._program.factories
        return stays and known and self.class_of(agent) is None

    async def wait_for_class(self, agent: str) -> None:
        """Wait until the class of an arriving agent is known, so that its reads can be recognized.

        Raises:
            Overloaded: That takes too long.
        """
        end = self._core.clock.now() + 2 * READ_SECONDS * 1_000_000_000
        while self._may_arrive(agent) and self._class_here(agent) is None:
            if self._core.clock.now() >= end:
                raise Overloaded(f"{agent} cannot be called now: it is being restored or moved")
            await asyncio.sleep(_PAUSE_SECONDS)

    def awaits_restore(self, agent: str, message: type) -> bool:
        """Whether this may be a read of an agent that a restore of this participant is about to bring."""
        if self._scheduler.running or not self._may_arrive(agent):
            return False
        cls = self._class_here(agent)
        return cls is None or ((entry := _entry(cls, message)) is not None and entry.read_only)

    def may_be_read(self, agent: str, message: type) -> bool:
        """A cheap filter for `is_read` that spares ordinary calls from encoding the message."""
        cls = self.class_of(agent_id(agent))
        if cls is None:
            return _is_read_by_classes(agent.partition("/")[0], message, redefinition.definitions) is not False
        return _has_reads(cls) or message.__module__ in {"protocol.undo.orders", "protocol.following"}

    def is_read(self, agent: str, name: str, version: int, message: type | None = None) -> bool | None:
        """Whether a message goes to a read-only handler. None: only the agent's host knows."""
        if name.startswith(UNDO_PREFIX):
            return name in {LOOK_TYPE, FOLLOW_TYPE}
        if (cls := self.class_of(agent)) is not None:
            return _has_reads(cls) and self._handler(cls, name, version) is not None
        kind = agent.partition("/")[0]
        declared = None if message is None else _is_read_by_classes(kind, message, redefinition.definitions)
        return self._reported.get((kind, name), declared)

    def record_host_answer(self, agent: str, name: str, *, is_read: bool) -> None:
        """Cache a host's report of whether this message type is a read."""
        self._reported[agent.partition("/")[0], name] = is_read

    def _handler(self, cls: type[Agent], name: str, version: int) -> Handler | None:
        registry = self._program.registry
        handlers = cls.__cleancut_handlers__
        known = registry.find(name, version) or registry.generic_among(handlers, name, version)
        entry = None if known is None else _entry(cls, known.cls)
        return entry if entry is not None and entry.read_only else None

    # --- answering ----------------------------------------------------------------------------------------------------

    async def answer(self, request: Envelope) -> Answer | None:
        """Run a read, as soon as the agents run. None: its agent is not here."""
        core = self._core
        agent = request.target
        to = "" if request.source == OUTSIDE else request.type
        if (host := core.roster.get(agent)) is not None and host.in_lifecycle_turn and host.turn is None:
            await asyncio.sleep(_PAUSE_SECONDS)  # its `on_start` or `on_restored` is about to run
        began = core.clock.now() if request.type == FOLLOW_TYPE else 0
        while not core.lifetime.ended.is_set():
            if self._scheduler.running and not self._may_arrive(agent):
                if not core.machine.router.is_here(agent):
                    return None
                mismatch = self._program.versions.mismatch(agent, request.type, request.version, request.body)
                if mismatch is not None:
                    if not mismatch.in_rollout:
                        return Answer(request.id, to, reason=one_line(mismatch.reason, REASON_CHARS_MAX), read=True)
                    await asyncio.sleep(_HELD_PAUSE_SECONDS)
                    continue
                try:
                    if request.type == LOOK_TYPE:
                        if (seen := await self._query_undo(agent, request.body)) is not None:
                            return Answer(request.id, to, *_encoded(seen, Any, agent), read=True)
                    elif request.type == FOLLOW_TYPE:
                        if (update := await self._followers.answer(agent, request.body, began)) is not None:
                            return Answer(request.id, to, *_encoded(update, bytes, agent), read=True)
                    elif (instance := await self._agent(agent)) is not None:
                        self._count += 1
                        return Answer(request.id, to, *await self._run_with_files(instance, request), read=True)
                except (Exception, SystemExit) as error:
                    if (rejected := rejection_in(error)) is not None:
                        return rejection(request, rejected, read=True)
                    self._failures += 1
                    # Log only the 1st, 10th, 100th failure and so on, so that a polling client cannot flood the log.
                    if str(self._failures).rstrip("0") == "1":
                        log.warning("agent %s: a read failed (%d so far)", agent, self._failures, exc_info=error)
                    return Answer(request.id, to, reason=one_line(describe(error), REASON_CHARS_MAX), read=True)
            await asyncio.sleep(_PAUSE_SECONDS)
        return None

    @cached_property
    def _followers(self) -> Followers:
        from participant.runtime.api.ingress.followers import Followers

        streams = cast("Streams", self._scheduler.calls.streams)
        return Followers(self._core, self._sleepers, self._sleeping, streams, self._replies, self._agent)

    async def _query_undo(self, agent: str, body: bytes) -> object:
        """Answer an undo preview query. This wakes the agent for its timers and files. Returns None to retry."""
        from participant.agents.undo import queries
        from protocol.undo.orders import Look

        keeps = (self.class_of(agent) or Agent).__cleancut_undo__
        host = (self._core.roster.get(agent) or self._sleepers.wake(agent)) if keeps else None
        if host is not None and (host.stored_snapshot is not None or host.in_lifecycle_turn or host.lacks_code):
            return None
        return await queries.answer(agent, keeps, host, msgspec.msgpack.decode(body, type=Look))

    async def _run_with_files(self, agent: Agent, request: Envelope) -> tuple[str, bytes]:
        """A workspace is fetched only for a read that asks for its folder."""
        until = self._core.clock.now() + READ_SECONDS * 1e9
        while True:
            try:
                return await self._run(agent, request)
            except LocalProtocolError as error:
                if not hasattr(error, "needs_files") or not self._scheduler.running or self._core.clock.now() > until:
                    raise
                host = self._core.roster.get(agent.id) or self._sleepers.wake(agent.id)
                if host is None or host.files is None:
                    raise
            if host.stored_snapshot is None and not host.migrating:
                agent = host.agent
                await host.files.manager.fetch()
            await asyncio.sleep(_PAUSE_SECONDS)

    async def _run(self, agent: Agent, request: Envelope) -> tuple[str, bytes]:
        registry = self._program.registry
        name = request.type
        version = abs(request.version)
        entry = self._handler(type(agent), name, version)
        if entry is None:
            raise LocalProtocolError(f"{type(agent).__name__} has no read-only handler for {name!r} at {self._core.id}")
        known = registry.find(name, version) or registry.generic_among(agent.__cleancut_handlers__, name, version)
        assert known is not None, "it has a handler"
        asked = _ReadContext(request, self._scheduler.calls.time_of_day, partial(self._open_work, agent.id))
        body = registry.converted(name, version, request.body)
        value = entry.function(agent, asked, registry.reader(known)(body, registry.fields_elsewhere.get(name, ())))
        if inspect.iscoroutine(value):
            limit = asyncio.timeout(READ_SECONDS)
            before = self._program.hooks.bind(agent.id, f"{type(agent).__name__}.{entry.name}")
            try:
                async with limit:
                    value = await value
            except TimeoutError:
                if not limit.expired():
                    raise
                raise TimeoutError(f"{entry.name} is read-only, and has taken more than {READ_SECONDS} s") from None
            finally:
                THREAD_HOOKS.reset(before)
        return _encoded(value, returned_by(entry.function), agent.id, refuses_enums=True)

    def _open_work(self, agent: str) -> tuple[AgentHost | None, SleepingTurn | None]:
        record = self._record(agent)
        return (self._core.roster.get(agent), None) if record is None else (None, record.waits)

    async def _agent(self, agent: str) -> Agent | None:
        """Return an instance with the last committed state, or None (retry) if it needs a migration or other code."""
        host = self._core.roster.get(agent)
        record = self._record(agent)
        if host is not None and record is None:
            return None if host.migrating or host.lacks_code else host.agent
        factory = self._program.factories.get(agent.partition("/")[0])
        if factory is None:
            return None
        instance = make_agent(factory, agent)
        if isinstance(instance, MissingKind):
            return None
        instance._cc_state.adopt(CutClock())  # noqa: SLF001 - the agent's state is ours
        if record is None:
            return instance
        try:
            async with self._loading:
                read = partial(ChunkReader(self._store).expect(loaded_refs(record)).join, size_max=CONTENT_BYTES_MAX)
                saved = await in_thread(read_agent, record, read)
        except SnapshotError:
            if self._record(agent) == record:
                raise
            return None  # it has woken, and that state may have been collected
        if not (self._scheduler.running and self._core.machine.router.is_here(agent)):
            return None  # it has left meanwhile, and without its record it would seem to be a new agent
        current = self._record(agent)
        if current is None or current.fields != record.fields:
            # It has woken meanwhile. With its old state and its new mailbox, a finished workflow would seem unknown.
            return await self._agent(agent)
        version = record.state_version
        try:
            if load_at_once(instance, saved.fields, version, self._allowed):
                return instance
        except RecoveryError:
            lacks_code = version > instance.state_version or needs_other_code(
                instance, saved.fields, version, self._allowed
            )
            if not (lacks_code and self._program.carries(agent)):
                raise
        if self._scheduler.running:
            self._sleepers.wake(agent)
        return None

    def _record(self, agent: str) -> AgentSnapshot | None:
        if agent in self._sleepers.asleep:
            return self._sleepers.record(agent)
        host = self._core.roster.get(agent)
        return None if host is None else host.stored_snapshot

    # --- from outside -------------------------------------------------------------------------------------------------

    def request(self, agent: str, name: str, version: int, body: bytes, headers: Headers) -> Envelope:
        """Build the envelope for an external caller's read."""
        return Envelope(os.urandom(MESSAGE_ID_BYTES), OUTSIDE, agent_id(agent), name, -version, body, headers=headers)

    async def answer_client(self, request: Envelope) -> Answer | None:
        """Like `answer`, but never with a state that another host has replaced, or that a crash could undo.

        Raises:
            Overloaded: This participant may have been replaced.
        """
        agent = request.target
        # Once is enough: whatever is read later has all that was acknowledged before the request came.
        if not await self._lease.confirm():
            raise Overloaded(
                f"{agent} cannot be read now: {self._core.id} may have been replaced, since neither the leader nor the "
                "store confirms that it is still the host"
            )
        if self._turn_log is None:
            return await self._answer_from_epoch(request)
        answer = await self.answer(request)
        if answer is not None and self._turn_log.lacks_commit_of(agent):
            try:
                await self._turn_log.wait_for_commit_of(agent)
            except StoreError, FencedError:
                return None  # the participant ends with this error, and the next host is asked
        return answer

    async def _answer_from_epoch(self, request: Envelope) -> Answer | None:
        """Run a read, and wait until an epoch has what it shows. Run it again if a rollback comes first."""
        while True:
            halts = self._halts
            answer = await self.answer(request)
            if answer is None or (await self._unsaved.wait(request.target) and halts == self._halts):
                return answer

    async def serve_request(self, request: Ingest, name: str, version: int, body: bytes) -> tuple[str, bytes] | None:
        """Serve an API request. Returns `Ingested.message` and `Ingested.reply`, or None if it is not a read.

        Raises:
            Refused: It had to be a read, or its agent has left.
            Overloaded: The agent cannot be read now.
        """
        cls = self._class_here(request.agent)
        agent = request.agent
        if cls is None:
            raise self._has_left(agent)
        is_read = name in {LOOK_TYPE, FOLLOW_TYPE} or (_has_reads(cls) and self._handler(cls, name, version))
        if is_read or request.read:
            mismatch = self._program.versions.mismatch(agent, name, version, body)
            if mismatch is not None and mismatch.in_rollout:
                # No mailbox keeps a read, so its caller has to repeat it.
                raise Overloaded(f"{agent} cannot be read until the rollout reaches it: {mismatch.problem}")
        if not is_read:
            if request.read:
                raise Refused("not-a-read", f"{agent} has no read-only handler for {name!a:.80}")
            return None
        try:
            async with asyncio.timeout(2 * READ_SECONDS):
                answer = await self.answer_client(self.request(agent, name, version, body, request.headers))
        except TimeoutError:
            raise Overloaded(f"{agent} cannot be read now: its state is being loaded, migrated or saved") from None
        if answer is None:
            raise self._has_left(agent)
        if answer.value or answer.error:
            document = document_of(cls, answer, raw=request.encoded)
        else:
            document = {"state": FAILED, "reason": failure_message(agent, b"", answer.reason, read=True)}
        data = msgspec.json.encode(document)
        if len(data) + _HEAD_BYTES_MAX > CONTROL_BYTES_MAX:
            raise LimitExceeded(f"the reply has {len(data)} bytes as JSON; the limit is {CONTROL_BYTES_MAX}")
        return answer.request.hex(), data

    def _has_left(self, agent: str) -> Refused:
        return Refused("leaving", f"{agent} is not at {self._core.id} any more")

    # --- from agents --------------------------------------------------------------------------------------------------

    def take(self, message: Envelope) -> bool:
        """Answer a message from an agent if it is a read. Returns True if it must bypass the mailbox."""
        if message.type == READ_TYPE:
            request = decode_envelope(message.body)
        elif (
            message.is_call
            and message.source != OUTSIDE
            and self.is_read(message.target, message.type, -message.version)
        ):
            request = message
        else:
            return False
        if (request.id, self._halts) not in self.serving and len(self.serving) < READS_MAX:
            self.serving.add((request.id, self._halts))
            self._core.tasks.spawn(self._serve(request, self._halts), name="read", context=self._context.copy())
        return request is not message

    async def _serve(self, request: Envelope, halts: int) -> None:
        scheduler = self._scheduler
        agent = request.target
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(2 * READ_SECONDS):
                    answer = await self.answer(request)
                # A departing participant or shard must send nothing after its final cut.
                sends = scheduler.running and not scheduler.paused and agent not in scheduler.blocker.held
                if answer is not None and sends and halts == self._halts and self._core.machine.router.is_here(agent):
                    scheduler.calls.writer.send_signal(agent, request.source, ANSWER_TYPE, answer)
        finally:
            self.serving.discard((request.id, halts))
            self._core.wake()

    def entered(self, effect: EnterTopology) -> None:
        """See `Part`. A new host may have other code."""
        self._reported.clear()
        if effect.first:
            self._take_waiting(self._core.roster.hosts)

    def added(self, hosts: Sequence[AgentHost]) -> None:
        if self._scheduler.running:
            self._take_waiting(hosts)

    def _take_waiting(self, hosts: Sequence[AgentHost]) -> None:
        """Answer the reads in mailboxes that were loaded. Their first answers may have been lost or undone."""
        for host in hosts:
            if host.mailbox and (cls := self.class_of(host.id)) is not None and _has_reads(cls):
                for message, _ in host.mailbox:
                    self.take(message)

    def halt(self) -> None:
        self._halts += 1

    def statistics(self) -> dict[str, int]:
        return {"reads": self._count, "reads_failed": self._failures}


def _encoded(value: object, declared: object, agent: str, *, refuses_enums: bool = False) -> tuple[str, bytes]:
    named, data = encode_answer(value, declared, agent, refuses_enums=refuses_enums)
    if len(data) + len(named) + _HEAD_BYTES_MAX > MESSAGE_BYTES_MAX:
        raise LimitExceeded(f"an answer of {len(data)} bytes is too large; the limit is {MESSAGE_BYTES_MAX}")
    return named, data


def _entry(cls: type[Agent], message: type) -> Handler | None:
    handlers = cls.__cleancut_handlers__
    base = message if message in handlers else nearest(message, handlers)
    return None if base is None else handlers[base]


def _any_read(cls: type[Agent]) -> bool:
    return any(entry.read_only for entry in cls.__cleancut_handlers__.values())


_has_reads: Final[Callable[[Any], bool]] = lru_cache(1024)(_any_read)


@lru_cache(1024)
def _is_read_by_classes(kind: str, message: type, _definitions: int) -> bool | None:
    """Whether the imported agent classes handle this as a read. None if none handles it, or if they disagree."""
    classes = cast("list[type[Agent]]", list(subclasses_of(Agent)))
    entries = (_entry(cls, message) for cls in classes if kind in cls.__cleancut_kinds__)
    flags = {entry.read_only for entry in entries if entry is not None}
    return flags.pop() if len(flags) == 1 else None

"""Accepts external input from application code and the HTTP API, and feeds it to the participant's state machine.

With local storage, input goes through the `InputLog` and is durable before it is acknowledged. Otherwise it is
*volatile*: it is delivered immediately, and a rollback loses it. Here, a `token` is the sender's idempotency key, an
input *enters* when it is fed to the state machine, and a negative message version marks a call.

A participant without agents only relays input. Its crash causes no rollback, so its next process resends whatever may
not have arrived (`InputLog.restore`), and hosts deduplicate by message id. `Relay` records delivery progress,
which limits the resend to the last moments before the crash.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from participant.agents.mailbox.cancelling import CancelTarget, WhenBusy, cancellable_messages, messages_to_cancel
from participant.agents.messaging.messages import encode_envelope, too_long
from participant.logs.inputs import (
    TOKENS_KEPT,
    RelayProgress,
    check_token,
    process_message_ids,
    token_hash,
    token_message_id,
)
from participant.machine.events import Delivery, MessageIngested
from participant.runtime.api.ingress.input_log import DeadLetterReceipt, InputLog, Taken
from participant.runtime.persistence.disk.folder import LocalFolder, WriterId
from participant.snapshots.takeover import renamed_delivery
from protocol.calls import CANCEL_TYPE, SIGNAL, UNDO_PREFIX, encode
from protocol.control.messages import Ingest, Ingested
from protocol.envelope import OUTSIDE, Envelope
from protocol.epochs.course import PROGRAM
from protocol.errors import (
    ConfigError,
    LimitExceeded,
    Overloaded,
    RecoveryError,
    Refused,
    SnapshotError,
    UnknownAgent,
    Unsavable,
    WireError,
)
from protocol.headers import BY_NEWER_INPUT, ENDED, ORDERED_BY, Headers
from protocol.ids import AgentId, Instant, MessageId, agent_id
from protocol.limits import KEYS_DISPLACING, MESSAGE_BYTES_MAX, RELAY_END_SECONDS, RELAY_NOTE_NS, RELAY_WAITING_NOTE_NS

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from participant.config import ParticipantConfig
    from participant.runtime.api.ingress.backpressure import Backpressure
    from participant.runtime.api.ingress.reads import Reads
    from participant.runtime.base.clock import Cancellable
    from participant.runtime.execution.turn_log.log import TurnLog
    from participant.runtime.persistence.disk.log import Log
    from participant.runtime.shared.core import Core
    from participant.runtime.shared.program import Program
    from protocol.channels.fifo import SendingEnd
    from protocol.snapshot.topology import Topology

log = logging.getLogger("cleancut.participant")


class InputGate:
    """The entry point for one participant's external input.

    Args:
        core: The participant's shared state.
        program: Provides the message types.
        backpressure: Checks whether there is capacity for more input.
        turn_log: None if turns are not logged.
        about: Describes the dead letter of a message, if it has one.
        repeated: Called when a call repeats an idempotency key.
        taken: Called when an input stops waiting for the log.
        wait_idle: See `Participant.wait_idle`.
        deliver_here: The fast path for volatile input to a local agent.
        config: The participant's settings.
        folder: The participant's storage, or None if input is volatile.
        log: The log in that storage.
        boot_id: Hex digits that identify this process.
        wall_seconds: Returns the seconds since 1970.
        session_confirmed: Waits until the leader confirms that this session is still live. None unless the log is
            shared.
        sleeping_messages: See `Sleepers.messages_of`.
        reads: Returns the server of read-only calls, which bypass the log.
    """

    def __init__(
        self,
        core: Core,
        *,
        program: Program,
        backpressure: Backpressure,
        turn_log: TurnLog | None,
        about: Callable[[str, bytes], str],
        repeated: Callable[[str, bytes], Awaitable[None]],
        taken: Callable[[], None],
        wait_idle: Callable[[], Awaitable[None]],
        deliver_here: Callable[[Delivery], None],
        config: ParticipantConfig,
        folder: LocalFolder | None,
        log: Log | None,
        boot_id: str,
        wall_seconds: Callable[[], int],
        session_confirmed: Callable[[], Awaitable[None]] | None = None,
        sleeping_messages: Callable[[str], tuple[Envelope, ...]],
        reads: Callable[[], Reads],
    ) -> None:
        self._core = core
        self._session_confirmed = session_confirmed
        self._program = program
        self.backpressure = backpressure
        self._turn_log = turn_log
        self._about = about
        self._repeated = repeated
        self._taken = taken
        self._wait_idle = wait_idle
        self._deliver_here = deliver_here
        self._requires_log = bool(config.coordinators)
        """A test cluster has no coordinators, and needs no log."""
        self.closed = False
        """The participant is leaving, and takes no new input."""
        self.taking = 0
        """Inputs that were let in, and wait for the log."""
        self.open_queues: list[str] = []
        """The readers whose queues may still lack acknowledgements. They must not leave before that."""
        self._ids = process_message_ids(boot_id)
        """Generates the message ids of inputs without an idempotency key."""
        self.renames: Mapping[str, str] = {}
        """Agents that the last rollback has renamed -> their new names."""
        self._reads = reads
        self.log: InputLog | None = None
        self._sleeping_messages = sleeping_messages
        self.turns = None if log is None or turn_log is None else log.turns
        """The part of the log that has the turns on this input; None: they are not logged."""
        self._relay: Relay | None = None
        if folder is not None and log is not None:
            self.log = InputLog(
                folder,
                log,
                cluster=config.cluster,
                identity=core.cluster_identity,
                participant=config.id,
                deliver=self._deliver,
                new_message_id=self._new_message_id,
                received_digest=self._received_digest,
                replaces_receipt=self._replaces_receipt,
                digests=core.machine.digests,
                failed=core.end,
                bytes_max=config.input_log_bytes_max,
                allow_lost=config.allow_lost_input,
                relays=program.agentless,
                turns_logged=turn_log is not None,
                wall_seconds=wall_seconds,
                keep_seconds=config.keep_tokens,
            )
            if program.agentless:
                self._relay = Relay(core, self.log)
                self._ids = map(token_message_id, self._ids)

    # --- from users and coordinators ----------------------------------------------------------------------------------

    async def take(
        self,
        agent: str,
        message: object,
        token: str,
        *,
        call: bool = False,
        when_busy: WhenBusy = "wait",
        headers: Headers = (),
    ) -> Taken:
        """See `Participant.ingest`. With `call`, the agent keeps its reply."""
        self._require_capacity(agent)
        name, version, body = self._program.registry.encode(message)
        return await self._take(agent, name, -version if call else version, body, token, when_busy, headers)

    async def cancel(self, agent: str, token: str, by: Headers = ((ORDERED_BY, PROGRAM),), only: str = "") -> bytes:
        """See `Participant.cancel`. Returns the id of the message, if that runs or waits here.

        `only` is the id of the message that a preview has shown. If that has ended, the next turn is left alone.
        """
        self._require_accepting()
        core = self._core
        target = agent_id(agent)
        found = b""
        if token:
            check_token(token)

        def work() -> dict[bytes, int]:
            unrouted = [message for message, _ in core.machine.router.unrouted if message.target == target]
            messages = cancellable_messages(
                core.roster.get(target), (*unrouted, *self._coming(target)), self._sleeping_messages(target)
            )
            return {message.id: message.commits for message in messages if not message.type.startswith(UNDO_PREFIX)}

        def cancels() -> list[CancelTarget]:
            nonlocal found
            here = work()
            named = token_message_id(token_hash(core.cluster_identity(), token)) if token else next(iter(here), b"")
            if only and named.hex() != only:
                return []
            found = named if named in here else b""
            # A cancellation may arrive before the input that it cancels.
            return (
                [(named, here.get(named, 0))]
                if found or (token and self._received_digest(MessageId(named)) is None)
                else []
            )

        def before_delivery() -> None:
            nonlocal found
            if found not in work():
                found = b""  # The turn ended while the cancellation was being written.

        if (refusal := core.machine.refusal(target, 0)) is not None:
            raise refusal
        if self.log is None:
            self._cancel_volatile(target, cancels(), by)
        else:
            await self._logged(self.log.add_cancellation(target, cancels, before_delivery, by))
        return found

    async def log_end(self, agent: AgentId, message: CancelTarget, by: str) -> None:
        """Log that an operator has ended a message. Like all input, that is delivered again after a rollback."""
        if self.log is not None:
            headers = ((ORDERED_BY, by), ENDED)
            await self._logged(self.log.add_cancellation(agent, lambda: [message], lambda: None, headers))

    def _coming(self, target: AgentId) -> list[Envelope]:
        return [] if self.log is None else self.log.pending_for(target)

    def _messages_to_cancel(self, target: AgentId, when_busy: WhenBusy) -> list[CancelTarget]:
        return messages_to_cancel(
            target, self._core.roster.get(target), self._coming(target), when_busy, self._sleeping_messages(target)
        )

    def _cancel_volatile(self, target: AgentId, named: list[CancelTarget], by: Headers) -> None:
        if named:
            self._enter_volatile(target, CANCEL_TYPE, SIGNAL, encode(named), by)

    def unique_key(self) -> str:
        """Return an idempotency key that no other input has."""
        return next(self._ids).hex()

    def has_received(self, token: str) -> bool:
        """Whether an agent here has received an input with this idempotency key."""
        return self._received_digest(token_message_id(token_hash(self._core.cluster_identity(), token))) is not None

    def encoded(self, message: object) -> tuple[str, int, bytes]:
        """Registered name and version of a message's type, and its body."""
        return self._program.registry.encode(message)

    def take_volatile(self, agent: str, message: object, headers: Headers = ()) -> None:
        """See `Participant.ingest_nowait`."""
        self._require_accepting()
        self.backpressure.require_capacity(agent)
        name, version, body = self._program.registry.encode(message)
        self._enter_volatile(agent, name, version, body, headers)

    async def take_request(self, request: Ingest) -> Ingested | None:
        """Accept input from the HTTP API. Returns the response, or None if it is unknown whether it was accepted."""
        ignored: list[str] = []
        try:
            if request.name == CANCEL_TYPE:
                found = await self.cancel(request.agent, request.token, request.headers, request.only)
                return Ingested(session=request.session, request=request.request, message=found.hex())
            name = request.name
            version = request.version
            body = request.body
            if request.call or request.read:
                await self._reads().wait_for_class(request.agent)
            if not request.encoded:
                held = self._program.versions.hold_json(request.agent, name, version, body)
                name, version, body = held or self._program.registry.encode_json(name, version, body, ignored)
            if (request.call or request.read) and (
                read := await self._reads().serve_request(request, name, version, body)
            ):
                return Ingested(
                    session=request.session,
                    request=request.request,
                    message=read[0],
                    reply=read[1],
                    ignored=tuple(ignored),
                )
            version = -version if request.call else version
            self._require_capacity(request.agent)
            taken = await self._take(
                request.agent, name, version, body, request.token, request.when_busy, request.headers
            )
        except SnapshotError as error:
            code = _refusal_code(error)
            if not code:
                return None
            return Ingested(session=request.session, request=request.request, code=code, sentence=str(error))
        return Ingested(
            session=request.session,
            request=request.request,
            message=taken.id.hex(),
            position=taken.position,
            duplicate=taken.duplicate,
            dead_letter=taken.dead_letter,
            ignored=tuple(ignored),
        )

    async def _take(
        self, agent: str, name: str, version: int, body: bytes, token: str, when_busy: WhenBusy, headers: Headers
    ) -> Taken:
        target = agent_id(agent)
        cancels = None if when_busy == "wait" else partial(self._messages_to_cancel, target, when_busy)
        if self.log is None:
            if token:
                raise Refused(
                    "no-input-log",
                    f"{self._core.id} has no input log, which idempotency keys (token=) need: set local= to a folder",
                )
            if self._requires_log:
                raise Refused(
                    "no-input-log",
                    f"{self._core.id} has no input log, so a rollback would lose this input: set local= or log=, "
                    "or use ingest_nowait for input that may be lost",
                )
            if cancels is not None:
                self._cancel_volatile(target, cancels(), BY_NEWER_INPUT)
            return Taken(self._enter_volatile(agent, name, version, body, headers), 0, duplicate=False)
        refusal = self._core.machine.refusal(target, len(body))
        if refusal is not None:
            raise refusal
        taken = await self._logged(
            self.log.add(target, name, version, body, token=token, cancels=cancels, headers=headers)
        )
        is_call = version < 0
        if taken.duplicate and is_call and self._program.has_conversations:
            await self._repeated(target, taken.id)
        if taken.duplicate and (description := self._about(target, taken.id)):
            log.warning("input with token %a: %s", token, description)
            taken = DeadLetterReceipt(taken.id, taken.position, taken.duplicate)
            taken.dead_letter = description
        return taken

    async def _logged[T](self, adding: Awaitable[T]) -> T:
        self.taking += 1
        try:
            added = await adding
        finally:
            self.taking -= 1
            self._taken()
        self._core.lifetime.check()
        return added

    def _require_capacity(self, agent: str) -> None:
        """Raise if no input can be taken now. This comes first, so that a refused input has had no effect."""
        self._require_accepting()
        self.backpressure.require_capacity(agent)

    def _require_accepting(self) -> None:
        core = self._core
        machine = core.machine
        if core.lifetime.ended.is_set() or machine.leaving or machine.suspending or self.closed:
            core.lifetime.check()
            raise Refused("leaving", f"{core.id} is leaving the cluster and takes no input")

    # --- to the machine -----------------------------------------------------------------------------------------------

    def _enter_volatile(self, agent: str, name: str, version: int, body: bytes, headers: Headers = ()) -> MessageId:
        core = self._core
        router = core.machine.router
        here = router.routes.get(agent, router) is None
        # Ids in the topology are already validated. Avoid calling `AgentId(...)` on this hot path.
        target: AgentId = agent if here or agent in router.routes else agent_id(agent)  # type: ignore[assignment]
        identity = self._new_message_id()
        envelope = Envelope(
            identity, OUTSIDE, target, name, version, body, core.machine.incarnation, 0, 0, "", None, "", headers
        )
        data = encode_envelope(envelope)
        if len(data) > MESSAGE_BYTES_MAX:
            raise too_long(name, len(data))
        here = here or router.is_here(target)
        if not here and (refusal := router.refusal(target, len(data))) is not None:
            raise refusal
        if self._turn_log is not None:
            self._turn_log.taken(0, data)
        if here and not core.lifetime.closed:
            self._deliver_here((envelope, data))
        else:
            core.feed(MessageIngested((envelope, data)))
        if core.lifetime.closed:
            core.lifetime.check()
        return identity

    def _new_message_id(self) -> MessageId:
        """Make the id of the message for an input without a token."""
        return next(self._ids)

    def _deliver(self, delivery: Delivery, taken_in: int) -> None:
        """Feed logged input to the state machine, applying any agent renames since it was accepted."""
        ancestry = self._core.machine.ancestry
        if not taken_in or ancestry is None:
            delivery = renamed_delivery(delivery, self.renames)
        elif ancestry.named and taken_in != ancestry.incarnation:
            target = delivery[0].target
            called = ancestry.current_name(target, taken_in)
            delivery = renamed_delivery(delivery, {target: called} if called != target else {})
        if self._turn_log is not None and not self._core.machine.is_duplicate(delivery[0]):
            self._turn_log.taken(self.position, delivery[1])
        self._core.feed(MessageIngested(delivery))
        if self._relay is not None:
            self._relay.schedule_check()

    async def finish(self) -> None:
        """Give the input of a participant without agents a moment to arrive, before the participant stops."""
        core = self._core
        if self._program.agentless and not core.roster.hosts and not core.lifetime.ended.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(RELAY_END_SECONDS):
                    await self._wait_idle()
            if core.machine.outgoing_bytes or core.machine.unrouted_bytes:
                fate = "is lost" if self.log is None else "is sent when it starts again"
                log.warning(
                    "%s is stopping without leave() before all its input has arrived; the rest %s", core.id, fate
                )
        if self._relay is not None:
            self._relay.close()

    def _received_digest(self, message: MessageId) -> bytes | None:
        """Digest of an input that an agent here has received; None: no agent here has received it."""
        return self._core.machine.inputs.digest(message)

    def _replaces_receipt(self, message: MessageId) -> bool:
        # A key can come back with its agent after other participants' input has almost displaced it.
        followers = self._core.machine.inputs.direct_followers(message)
        return followers is not None and followers + TOKENS_KEPT <= KEYS_DISPLACING

    # --- starting -----------------------------------------------------------------------------------------------------

    def begin(self, epoch: int | None, *, position: int | None, began: int | None) -> None:
        """Replay the input after the epoch's cut, then accept new input.

        Call this without yielding after the agents start, because a cut may follow before any input has entered.

        Args:
            epoch: The epoch from which the agents were restored, or None for fresh agents.
            position: The input log position that their state includes.
            began: After a turn log replay, the position at which this membership started.
        """
        if self.log is None:
            return
        machine = self._core.machine
        if epoch is None:
            ticket = self.log.hold(epoch=None, ancestry=machine.ancestry)
        else:
            ticket = self.log.hold(epoch=epoch, position=position, began=began, ancestry=machine.ancestry)
        writer_id = WriterId(machine.incarnation, machine.session)
        restore = partial(self.log.restore, writer_id, ticket, newest_epoch=machine.newest_epoch)
        name = "input begins" if epoch is None else "input comes again"
        self._core.tasks.spawn(self._let_in(restore, joins=epoch is None), name=name)

    async def _let_in(self, restore: Callable[[], Awaitable[int]], *, joins: bool) -> None:
        if joins and self._session_confirmed is not None and self._turn_log is not None:
            # Acknowledge nothing yet: if a recovery worker finds no turn log, this process counts as never joined.
            await self._turn_log.wait_begun()
            await self._session_confirmed()
        try:
            count = await restore()
        except RecoveryError as error:
            log.info("%s", error)
        except SnapshotError as error:
            self._core.end(error)
        else:
            if count:
                log.info("replayed %d inputs", count)
        # Callers that wait until the participant is idle waited for this, too.
        self._core.wake()

    @property
    def busy(self) -> bool:
        """Whether input is on its way from the log to the agents."""
        return self.log is not None and self.log.busy and self._core.lifetime.member.is_set()

    @property
    def position(self) -> int:
        """Position in the log of the newest input that has entered; 0: there is none."""
        return 0 if self.log is None else self.log.position


class _Sample(NamedTuple):
    """Progress that can be recorded once every channel has acknowledged the item count in `sent`."""

    passed: RelayProgress
    topology: Topology | None
    sent: list[tuple[SendingEnd, int]]

    @property
    def arrived(self) -> bool:
        return all(end.sent - end.unacknowledged >= number for end, number in self.sent)


class Relay:
    """Periodically records in the input log how much input has reached its agents' hosts."""

    def __init__(self, core: Core, log: InputLog) -> None:
        self._core = core
        self._log = log
        self._timer: Cancellable | None = None
        self._sample: _Sample | None = None

    def schedule_check(self, after_ns: int = RELAY_NOTE_NS) -> None:
        """Schedule a progress check, unless one is pending."""
        if self._timer is None:
            clock = self._core.clock
            self._timer = clock.call_at(Instant(clock.now() + after_ns), self._check)

    def _check(self) -> None:
        self._timer = None
        if self._core.lifetime.ended.is_set():
            return
        self._record_progress()
        if self._log.passed != RelayProgress(self._log.position):
            self.schedule_check(RELAY_WAITING_NOTE_NS if self._core.machine.unrouted_bytes else RELAY_NOTE_NS)

    def close(self) -> None:
        """Record the final progress."""
        if self._timer is not None:
            self._timer.cancel()
        self._record_progress()

    def _record_progress(self) -> None:
        if not self._log.takes_input:
            return
        machine = self._core.machine
        waiting = tuple(message.id for message, _ in machine.router.unrouted if message.source == OUTSIDE)
        peers = machine.router.peers()
        sent = [(peer.sending, peer.sending.sent + len(peer.waiting)) for peer in peers if peer.sending]
        now = _Sample(RelayProgress(self._log.position, waiting), machine.topology, sent)
        earlier = self._sample
        # Under load some input is always in flight, so fall back to an earlier sample.
        if now.arrived:
            self._log.note_passed(now.passed)
        elif earlier is not None and earlier.topology is now.topology:
            if not earlier.arrived:
                return
            self._log.note_passed(earlier.passed)
        self._sample = now


def _refusal_code(error: SnapshotError) -> str:
    """Return the API error code for rejected input, or "" if the input may have been accepted."""
    match error:
        case Overloaded():
            return "overloaded"
        case LimitExceeded():
            return "too-large"
        case Refused():
            return error.code
        case WireError() | Unsavable() | ConfigError():
            return "bad-message"
        case UnknownAgent():
            return "no-agent"
        case _:
            return ""

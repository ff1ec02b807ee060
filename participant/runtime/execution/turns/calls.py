"""Makes the calls of turns, and lets them wait for their answers.

Rules:
    * A request leaves in the same moment in which the turn's journal gets its entry. So a cut, and the log of turns, have
      both or neither. A turn that runs again finds the entry, and does not ask again.
    * An answer goes into that entry when it arrives, whether a turn waits for it or not.
    * An error that the handler got stays in the entry, so a turn that runs again takes the same way. But if the error has
      ended the attempt before any further step or call, the next attempt looks for the answer again.
    * A read is asked for until its answer is there (`participant.runtime.api.ingress.reads`). The answer goes into the trail,
      too: after a rollback the other agent would give another.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from participant.agents.calls import journal as call_journal
from participant.agents.calls.answer_types import schema_of
from participant.agents.calls.answers import failure_sentence, signal, value_of
from participant.agents.calls.circles import Probe, Prober, Wait, decode_probe, oldest_by_target, shown_circle
from participant.agents.calls.errors import CallCancelled, CallDeadlock, CallFailed, CallTimeout
from participant.agents.calls.journal import Places, Request
from participant.agents.context import Context
from participant.agents.hosting.cancelling import new_mark
from participant.agents.hosting.host import AgentHost
from participant.agents.messaging.messages import too_long
from participant.agents.steps.errors import decode_error
from participant.agents.steps.nested import top_of
from participant.effects.entries import intent_digest
from participant.runtime.base.clock import Cancellable
from participant.runtime.execution.replay.run import is_busy, run_of
from participant.runtime.execution.turns.other_threads import OtherThreads
from protocol.calls import (
    ANSWER_TYPE,
    CALL,
    CANCEL_TYPE,
    CANCELLED,
    FAILING_TYPE,
    MOVE_TYPE,
    PROBE_TYPE,
    READ_TYPE,
    Answer,
    CallNote,
    decode_answer,
    decode_note,
    encode,
)
from protocol.control.alerts import DEADLOCK, Alert, one_line
from protocol.envelope import OUTSIDE, Envelope
from protocol.epochs.journal import TRAIL, FinishedStep, noted
from protocol.errors import LimitExceeded, LocalProtocolError
from protocol.limits import (
    CALL_SECONDS,
    CALLS_PER_TURN_MAX,
    DEADLOCK_ALERT_NS,
    MESSAGE_BYTES_MAX,
    PROBE_FIRST_NS,
    PROBE_PAUSE_NS_MAX,
    REASON_CHARS_MAX,
)

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Iterator

    from participant.agents.context import CallSettings
    from participant.agents.failures.policies import DeadLettered
    from participant.agents.streaming import Streamer
    from participant.machine.events import Delivery
    from participant.runtime.base.clock import Clock
    from participant.runtime.execution.replay.begun import Begun
    from participant.runtime.execution.turns.cancelling import Cancelling
    from protocol.epochs.sleeping_turns import SleepingTurn
    from protocol.ids import AgentId

log = logging.getLogger("cleancut.participant.turns")

_ERRORS: Final[dict[str, type[Exception]]] = {
    cls.__name__: cls for cls in (CallFailed, CallCancelled, CallDeadlock, CallTimeout)
}
_CALL_NS: Final = CALL_SECONDS * 1_000_000_000
_CAUSES_MAX: Final = 16
_PROBES_BEFORE_SLEEP: Final = 2


class Surroundings:
    """What calls need of a participant beside its turns. This one has no log and no callers outside."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock

    def wall(self) -> int:
        """The time of day, nanoseconds."""
        return self._clock.now()

    def is_there(self, agent: str) -> bool:
        """Whether a message to this agent would leave now."""
        del agent
        return True

    def no_way(self, agent: AgentId) -> str:
        """Why a request cannot reach this agent, or its answer cannot come back; "": they can."""
        del agent
        return ""

    def log_call(self, agent: str, entry: FinishedStep | None, sends: list[Delivery]) -> None:
        """An entry of a journal was written, and these messages are about to leave."""

    def log_signals(self, agent: str, signals: list[Delivery]) -> None:
        """Answers and probes were taken out of a mailbox."""

    def ended(self, request: bytes) -> None:
        """A call from outside has its reply, or is a dead letter."""

    def failing(self, request: bytes, reason: str) -> None:
        """An attempt at a call from outside has failed."""

    def is_read(self, request: Envelope, message: type) -> bool:
        """Whether a request is known to go to a read-only handler."""
        del request, message
        return False

    def was_read(self, request: Envelope) -> None:
        """A read-only handler has answered this request."""

    def takes_read(self, message: Envelope) -> bool:
        """See `Reads.take`."""
        del message
        return False


class _Caller(msgspec.Struct):
    """A running turn that has made a call."""

    host: AgentHost
    context: Context
    prober: Prober
    places: dict[Context, Places] = msgspec.field(default_factory=dict)
    """Of the turn, and of those of its steps that call."""
    count: int = 0
    deadlines: dict[bytes, int] = msgspec.field(default_factory=dict)
    """Of the waits that have a timeout."""
    probed: int = 0
    """How often it has looked for a circle since its newest call."""
    waits: dict[bytes, tuple[Wait, asyncio.Future[None]]] = msgspec.field(default_factory=dict)
    raised: list[tuple[Exception, str, bytes]] = msgspec.field(default_factory=list)
    """Errors that the handler got, each with the name and the id of its request."""
    probe_timer: Cancellable | None = None
    reads: dict[bytes, Envelope] = msgspec.field(default_factory=dict)
    """The requests of those waits that are reads."""
    failing: dict[bytes, str] = msgspec.field(default_factory=dict)
    """By request: the error of the other agent's last attempt."""

    @property
    def entries(self) -> int:
        return sum(position[0] != TRAIL for position in self.host.journals[self.context.turn_id])

    @property
    def waits_for_turns(self) -> list[Wait]:
        """A read waits for no turn, and so closes no circle."""
        return [wait for wait, _ in self.waits.values() if wait.request not in self.reads]

    def entry(self, name: str, request: bytes) -> FinishedStep:
        return self.host.journals[self.context.turn_id][CALL, name, 0, request]

    def wake(self, request: bytes) -> None:
        _, future = self.waits.pop(request, (None, None))
        if future is not None and not future.done():
            future.set_result(None)


class CallRunner:
    """All calls of one participant's agents.

    Args:
        clock: The participant's clock.
        send: Gives messages to the machine, and has the log written. It is never called within a step of the machine.
        in_handler: Whether the running code is a handler itself, and no task that a handler has started.
        cancelling: Carries out orders to cancel.
    """

    def __init__(
        self,
        clock: Clock,
        send: Callable[[list[Delivery]], None],
        in_handler: Callable[[], bool],
        cancelling: Cancelling,
    ) -> None:
        self._cancelling = cancelling
        self.around = Surroundings(clock)
        self.threads = OtherThreads()
        self.streams: Streamer | None = None
        self.commit: Callable[[Context], Awaitable[None]]
        self.may_send: Callable[[AgentHost], bool]
        """The scheduler sets both."""
        self._clock = clock
        self._send = send
        self._in_handler = in_handler
        self._callers: dict[str, _Caller] = {}
        self._sleeps: dict[Context, dict[asyncio.Future[None], int]] = {}
        """Each with the instant of its end."""
        self._circles: dict[str, tuple[int, str]] = {}
        """Agent whose call has closed a circle -> when, and the circle."""
        self._probe_pause_max: int = getattr(clock, "probe_pause_ns_max", PROBE_PAUSE_NS_MAX)
        self._asleep_min = self._probe_pause_max * (_CALL_NS // PROBE_PAUSE_NS_MAX)
        self.closed = False

    # --- from turns ---------------------------------------------------------------------------------------------------

    def call(self, context: Context, target: AgentId, message: object, settings: CallSettings) -> Awaitable[Any]:
        host = cast("AgentHost", context.host)
        if settings.answer is not None:
            schema_of(settings.answer)
        name, version, body = host.registry.encode(message, host.id)
        caller = self._callers.get(host.id)
        if caller is None:
            caller = self._callers[host.id] = _Caller(host, top_of(context), Prober(host))
        if (places := caller.places.get(context)) is None:
            places = caller.places[context] = Places(host, context.turn_id, context.within)
        caller.count += 1
        if caller.count > CALLS_PER_TURN_MAX:
            raise LimitExceeded(f"agent {host.id}: more than {CALLS_PER_TURN_MAX} calls in one turn")
        request = Request(target, name, intent_digest(host.registry.spellings(name, version, body)[0]))
        placed, lane = self._in_handler(), context.current_lane().name
        identity, first = self._made_before(host, places, request, settings.diverged, lane, placed=placed), None
        if identity is None:
            identity = places.new(request, placed=placed)
            first = partial(self._ask, caller, request.intent, lane, context.within, placed=placed)
        envelope = Envelope(
            identity,
            host.id,
            target,
            name,
            -version,
            body,
            context.taken_in,
            0,
            0,
            context.input_token,
            None,
            context.origin,
            context.carried,
        )
        run = run_of(context)
        begun = run.begin_other((CALL, "", 0, identity))
        begun.request, begun.sent = envelope, first is None
        begun.limited = settings.timeout_ns is not None and settings.timeout_ns < _CALL_NS
        return run.through(begun, partial(self._answer, caller, context, begun, first, type(message), settings))

    def now(self, context: Context) -> int:
        lane = context.current_lane()
        return run_of(context).time(("now", lane.name, lane.count("now"), b""), self.time_of_day())

    def sleep(self, context: Context, ns: int) -> Awaitable[None]:
        run, lane = run_of(context), context.current_lane()
        begun = run.begin_other(("sleep", lane.name, lane.count("sleep"), b""))

        async def until_its_end() -> None:
            if begun.of in run.trail.ahead:
                return  # it has ended before, whatever the clock here says
            end = run.time(begun.of, self.time_of_day() + ns)
            await run.keep(durable=True)
            future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            left = min(ns, max(0, end - self.time_of_day()))
            timer = self._later(left, lambda: None if future.done() else future.set_result(None))
            sleeps = self._sleeps.setdefault(context, {})
            sleeps[future] = self._clock.now() + left
            try:
                await future
            finally:
                del sleeps[future]
                timer.cancel()

        return run.through(begun, until_its_end)

    def interrupt(self, context: Context) -> None:
        host = cast("AgentHost", context.host)
        self._cancelling.interrupt(context)
        self._cancel_calls(host, host.journals.get(context.turn_id, {}).values())

    def _cancel_calls(self, host: AgentHost, entries: Iterable[FinishedStep]) -> None:
        requests: dict[str, list[tuple[bytes, int]]] = {}
        for entry in entries:
            if entry.kind == CALL and (note := decode_note(entry.result)).answer is None and not note.read:
                requests.setdefault(note.target, []).append((entry.key, 0))
        if requests and not self.closed:
            self._write(host, None, [signal(host.id, target, CANCEL_TYPE, ids) for target, ids in requests.items()])

    def instant(self) -> int:
        return self._clock.now()

    def time_of_day(self) -> int:
        """Nanoseconds since 1970. A clock that a test moves has a time of day of its own."""
        return cast("int", getattr(self._clock, "wall", self.around.wall)())

    def _stamp(self) -> int:
        """When a call begins. The newest call of a circle fails, so calls need an order while a test's clock stands still."""
        return cast("int", getattr(self._clock, "stamp", self.time_of_day)())

    @staticmethod
    def _made_before(
        host: AgentHost, places: Places, request: Request, diverged: str, lane: str, *, placed: bool
    ) -> bytes | None:
        """The id of the request if an earlier attempt has sent it."""
        identity = places.same(request, lane)
        if identity is None and placed and diverged != "anew":
            identity = places.in_place(request.name)
            if identity is not None and diverged == "refuse":
                raise _diverged(host.id, request, places.unclaimed[identity])
        if identity is not None:
            del places.unclaimed[identity]
        return identity

    def _ask(
        self, caller: _Caller, intent: bytes, lane: str, within: str, request: Envelope, *, placed: bool, read: bool
    ) -> None:
        host, data = caller.host, encode(request)
        if len(data) > MESSAGE_BYTES_MAX:
            raise too_long(request.type, len(data))
        if request.target == host.id and not read:
            raise CallDeadlock(f"{host.id} calls itself with {request.type}: call the method, or use ctx.send")
        if problem := self.around.no_way(request.target):
            raise CallFailed(f"{host.id} cannot call {request.target}: {problem}")
        note = encode(CallNote(request.target, self._stamp(), placed, lane=lane, read=read))
        entry = FinishedStep(
            caller.context.turn_id, CALL, request.type, 0, "open", note, "", intent, within, request.id
        )
        self._write(host, entry, [] if read else [(request, data)])

    async def _answer(
        self,
        caller: _Caller,
        context: Context,
        begun: Begun,
        first: Callable[..., None] | None,
        request: type,
        settings: CallSettings,
    ) -> Any:  # noqa: ANN401 - the other handler's own type
        if context.closed or self.closed:
            raise asyncio.CancelledError
        envelope = begun.request
        assert envelope is not None, "it is a call"
        run, identity, name = run_of(context), envelope.id, envelope.type
        if first is not None:
            read = self.around.is_read(envelope, request) or _read_key(envelope) in run.trail.reads
            if not read:
                await run.keep(durable=True)
                await run.record_beginning()
            if context.cancelled and run.holds(begun):
                await run.hold(begun)
            first(envelope, read=read)
        if run.trail.reads and (before := run.trail.reads.get(_read_key(envelope))):
            self._note(caller, name, identity, answer=decode_answer(before))
        if not context.cancelled and run.holds(begun):
            # The request is sent all the same: the other agent may have begun on it before a rollback, and may tidy up.
            self._cancel_calls(caller.host, [caller.entry(name, identity)])
            await run.hold(begun)
        run.last_call = identity
        # After a rollback, the next agent of an undo may go back although it could not before.
        if (recorded := run.error_of(begun)) is not None and name != MOVE_TYPE:
            begun.error = recorded
            raise decode_error(recorded)
        note = decode_note(caller.entry(name, identity).result)
        if not note.error and note.answer is None:
            if not note.since:
                note = self._note(caller, name, identity, since=self._stamp())
            insists = caller.host.beginning and caller.context.attempt > 1
            wait = Wait(note.since, identity, caller.host.id, note.target, name, insists)
            if note.read:
                caller.reads[identity] = envelope
            limit = settings.timeout_ns
            if limit is not None and run.was_answered(begun):
                limit = max(limit, _CALL_NS)  # after a rollback the other agent may take longer
            await self._wait(caller, wait, limit)
            note = decode_note(caller.entry(name, identity).result)
        if not note.error:
            assert note.answer is not None, "a wait ends with an answer or an error"
            if note.answer.read:
                self.around.was_read(envelope)
            if note.answer.value or note.answer.error:
                if note.answer.read:
                    run.trail.has_read(_read_key(envelope), encode(note.answer))
                run.heard(note.answer.value or note.answer.error)
                module = type(caller.host.agent).__module__
                return value_of(note.answer, note.target, wanted=settings.answer, request=request, module=module)
            sentence = failure_sentence(note.target, identity, note.answer.reason, read=note.answer.read)
            failed = CallCancelled if note.answer.reason == CANCELLED else CallFailed
            note = self._note(caller, name, identity, error=failed.__name__, sentence=sentence, entries=caller.entries)
        error = _ERRORS[note.error](note.sentence)
        caller.raised.append((error, name, identity))
        raise error

    async def _wait(self, caller: _Caller, wait: Wait, timeout_ns: int | None) -> None:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        caller.waits[wait.request] = wait, future
        timer = None
        if timeout_ns is not None:
            left = max(0, timeout_ns - max(0, self.time_of_day() - wait.since))
            sentence = f"{wait.target} has not answered {wait.name} within {timeout_ns / 1e9:g} s"
            timer = self._later(left, partial(self._fail, caller, wait, CallTimeout, sentence))
            caller.deadlines[wait.request] = self._clock.now() + left
        caller.probed = 0
        if caller.probe_timer is None:
            self._probe_after(caller, PROBE_FIRST_NS)
        try:
            if wait.request in caller.reads:
                self._ask_for_reads(caller.host, [caller.reads[wait.request]])
            await future
        finally:
            caller.waits.pop(wait.request, None)
            caller.reads.pop(wait.request, None)
            if timer is not None:
                timer.cancel()
                caller.deadlines.pop(wait.request, None)
        if caller.context.closed or self.closed:
            raise asyncio.CancelledError

    def _fail(self, caller: _Caller, wait: Wait, error: type[Exception], sentence: str) -> None:
        if wait.request in caller.waits and not self.closed:
            if error is CallTimeout and wait.request in caller.failing:
                sentence += f"; its last attempt has failed with {caller.failing[wait.request]}"
            self._note(caller, wait.name, wait.request, error=error.__name__, sentence=sentence, entries=caller.entries)
            caller.wake(wait.request)

    def attempt_failed(self, host: AgentHost, error: BaseException) -> None:
        """A handler has raised. If the error of a call is the cause, the next attempt looks for answers again."""
        caller = self._callers.get(host.id)
        if caller is None or not caller.raised:
            return
        causes = {id(each) for each in _causes(error, _CAUSES_MAX)}
        ending = next((index for index, each in enumerate(caller.raised) if id(each[0]) in causes), None)
        # Errors after it belong to calls beside it, as in a `gather`.
        for _, name, identity in () if ending is None else caller.raised[ending:]:
            # A handler that has made up for the error, with a refund for instance, must not succeed later.
            if caller.entries <= (note := decode_note(caller.entry(name, identity).result)).entries:
                # Nobody tries a read again that has failed, except its caller.
                again = (
                    {"answer": None, "read": True} if note.answer and note.answer.read and not note.answer.value else {}
                )
                self._note(caller, name, identity, entries=0, error="", sentence="", since=0, **again)

    def turn_over(self, context: Context, *, done: bool) -> None:
        """End the waits of a turn. `done`: its message is not handled again."""
        for sleep in self._sleeps.pop(context, ()):
            sleep.cancel()
        caller = self._callers.get(context.self_id)
        places = None if caller is None else caller.places.pop(context, None)
        if caller is None or caller.context is not context:
            return
        del self._callers[context.self_id]
        if caller.probe_timer is not None:
            caller.probe_timer.cancel()
        for _, future in caller.waits.values():
            future.cancel()
        caller.waits.clear()
        if done and places is not None and places.unclaimed:
            left = next(iter(places.unclaimed.values()))
            log.warning(
                "agent %s: an earlier attempt has made %d calls that the last one has not, such as %s to %s",
                context.self_id, len(places.unclaimed), left.name, left.target,
            )  # fmt: skip

    @property
    def turns_waiting(self) -> int:
        """Number of turns that wait for an answer, and for no step or question."""
        return len(self.agents_waiting())

    def agents_waiting(self) -> set[str]:
        """The agents of these turns."""
        waiting = [each.context for each in self._callers.values() if each.waits]
        waiting += (context for context, sleeps in self._sleeps.items() if sleeps and not context.within)
        return {each.self_id for each in waiting if each.calls and not each.calls.running and not is_busy(each)}

    def waits_of(self, agent: str) -> list[Wait]:
        """The calls for whose answers an agent's turn waits."""
        return [wait for wait, _ in self._callers[agent].waits.values()] if agent in self._callers else []

    def callees(self, agent: str) -> list[str]:
        """The agents for whose answers an agent's turn waits."""
        return [wait.target for wait in self.waits_of(agent)]

    def sleeps(self, agent: str) -> bool:
        """Whether an agent's turn is in ``ctx.sleep``."""
        return any(each and context.self_id == agent for context, each in self._sleeps.items())

    def will_time_out(self, agent: str) -> bool:
        """Whether an agent's turn sleeps, or waits for a call with a timeout."""
        return self.sleeps(agent) or (agent in self._callers and bool(self._callers[agent].deadlines))

    def ends_of_sleeps(self, context: Context) -> list[int]:
        """The instants for which a handler, or the function of a step, waits in ``ctx.sleep``."""
        return [end for future, end in self._sleeps.get(context, {}).items() if not future.done()]

    def ends_of_calls(self, agent: str) -> list[int] | None:
        """The instants at which a turn has to look after its calls. None: all the time, so it cannot be put away."""
        caller = self._callers.get(agent)
        if caller is None or not caller.waits:
            return []
        if caller.reads or caller.probed < _PROBES_BEFORE_SLEEP:
            return None
        # A crash may have lost its probes, and nobody else finds a circle that this call has closed.
        waited = self.time_of_day() - max(wait.since for wait in caller.waits_for_turns)
        return [*caller.deadlines.values(), self._clock.now() + max(self._asleep_min, waited)]

    # --- from other agents --------------------------------------------------------------------------------------------

    def take(self, host: AgentHost, count: int) -> int:
        """Take so many answers and probes out of a mailbox, and return their bytes. The machine may be within a step."""
        if host.stored is not None and host.stored.waits is not None:
            return 0  # the journal to which they belong is still in the store
        signals = call_journal.pop_signals(host, count)
        self.around.log_signals(host.id, signals)
        for message, _ in signals:
            self._take(host, message)
        return sum(len(data) for _, data in signals)

    def _take(self, host: AgentHost, message: Envelope) -> None:
        answer = call_journal.take_signal(host, message)
        caller = self._callers.get(host.id)
        if host.away is not None and message.type == PROBE_TYPE:
            self._probed_away(host, host.away, decode_probe(message.body))
        elif message.type == CANCEL_TYPE or (answer is not None and answer.to):
            host.away = None
        if message.type == CANCEL_TYPE:
            self._cancelling.ordered(host)
        elif answer is not None and not answer.to:
            self.around.ended(answer.request)
        elif caller is not None and answer is not None:
            caller.wake(answer.request)
        elif caller is not None and message.type == FAILING_TYPE:
            failed = decode_answer(message.body)
            caller.failing[failed.request] = failed.reason
        elif caller is not None and message.type == PROBE_TYPE:
            self._later(0, partial(self._probed, caller, decode_probe(message.body)))

    def to_retry(self, request: Envelope, reason: str) -> None:
        """An attempt at a message has failed. If its caller's time runs out, `CallTimeout` names the reason."""
        if not request.is_call:
            return
        reason = one_line(reason, REASON_CHARS_MAX)
        if request.source == OUTSIDE:
            self.around.failing(request.id, reason)
        elif self.around.is_there(request.source):
            self.tell(request.target, request.source, FAILING_TYPE, Answer(request.id, request.type, reason=reason))

    def tell(self, agent: str, target: str, name: str, body: object) -> None:
        """Send a signal that belongs to no turn."""
        if not self.closed:
            sends = [signal(agent, target, name, body)]
            self.around.log_call(agent, None, sends)
            self._send(sends)

    def _ask_for_reads(self, host: AgentHost, requests: list[Envelope]) -> None:
        for request in requests:
            if self.around.is_there(request.target):
                self.tell(host.id, request.target, READ_TYPE, request)

    def given_up(self, host: AgentHost, letter: DeadLettered) -> None:
        """A request has just become a dead letter. Its caller is told in the same moment."""
        request = letter.message
        if request.source == OUTSIDE:
            self.around.ended(request.id)
            return
        answer = Answer(request.id, request.type, reason=one_line(letter.reason, REASON_CHARS_MAX))
        self._write(host, None, [signal(host.id, request.source, ANSWER_TYPE, answer)])

    # --- circles ------------------------------------------------------------------------------------------------------

    def look_for_circles(self) -> None:
        """Have all waiting turns send probes soon."""
        for caller in self._callers.values():
            self._later(0, partial(self._probe, caller))

    def _probe_after(self, caller: _Caller, pause_ns: int) -> None:
        def due() -> None:
            caller.probe_timer = None
            if caller.waits and not self.closed:
                self._probe_after(caller, min(2 * pause_ns, self._probe_pause_max))
                self._probe(caller)
                there = all(self.around.is_there(wait.target) for wait in caller.waits_for_turns)
                caller.probed = caller.probed + 1 if there else 0

        caller.probe_timer = self._later(pause_ns, due)

    def _probe(self, caller: _Caller) -> None:
        self._ask_for_reads(caller.host, [each for each in caller.reads.values() if each.id in caller.waits])
        waits = oldest_by_target(caller.waits_for_turns)
        self._send_probes(caller.host, [Probe(self.around.wall(), (wait,)) for wait in waits])

    def _probed(self, caller: _Caller, probe: Probe) -> None:
        first, agent = probe.path[0], caller.host.id
        if first.caller != agent:
            self._send_probes(caller.host, caller.prober.pass_on(probe, caller.waits_for_turns))
        elif first.request in caller.waits and caller.waits[first.request][0] == first:
            if not caller.prober.holds_up(probe):
                return
            circle = shown_circle(probe.path)
            log.warning("agents wait for each other, so the call of %s fails: %s", agent, circle)
            self._circles[agent] = self._clock.now(), circle
            for wait in [wait for wait in caller.waits_for_turns if wait.target == first.target]:
                self._fail(caller, wait, CallDeadlock, circle)

    def _probed_away(self, host: AgentHost, turn: SleepingTurn, probe: Probe) -> None:
        """A turn that is put away passes a probe on without running. It runs again if it cannot, or has to break the circle."""
        waits = [Wait(since, request, host.id, target, name) for since, request, target, name in turn.calls]
        passes = all(self.may_send(host) and self.around.is_there(wait.target) for wait in waits)
        if probe.path[0].caller == host.id or not passes:
            host.away = None
        elif all(wait.caller != host.id for wait in probe.path):
            # Its own probes may have been lost at the agent that asks now, and it sends no more of them by itself.
            newer = (wait for wait in oldest_by_target(waits) if wait.rank > probe.path[0].rank)
            probes = [*Prober(host).pass_on(probe, waits), *(Probe(self.around.wall(), (wait,)) for wait in newer)]
            self._later(0, lambda: self._send_probes(host, probes) if self.may_send(host) else None)

    def _send_probes(self, host: AgentHost, probes: list[Probe]) -> None:
        # Probes for an agent that is away would pile up.
        there = [probe for probe in probes if self.around.is_there(probe.path[-1].target)]
        if there and not self.closed:
            # These probes may make the caller of a move give up. So it is settled first that this agent does not follow.
            for move in dict.fromkeys(x for probe in there for x in probe.path[-2:-1] if x.name == MOVE_TYPE):
                self._write(host, new_mark(move.request, 0, move.caller), [])
                host.touch()
            self._write(host, None, [signal(host.id, probe.path[-1].target, PROBE_TYPE, probe) for probe in there])

    def alerts(self) -> list[Alert]:
        """A source for `AlertCollector`. A circle is broken at once, so it is named for a while after that."""
        oldest = self._clock.now() - DEADLOCK_ALERT_NS
        self._circles = {agent: found for agent, found in self._circles.items() if found[0] > oldest}
        return [Alert(kind=DEADLOCK, agent=agent, detail=circle) for agent, (_, circle) in self._circles.items()]

    # --- inside -------------------------------------------------------------------------------------------------------

    def _later(self, pause_ns: int, callback: Callable[[], None]) -> Cancellable:
        return self._clock.call_at(self._clock.now() + pause_ns, callback)

    def _note(self, caller: _Caller, name: str, identity: bytes, **changes: object) -> CallNote:
        entry = noted(caller.entry(name, identity), **changes)
        self._write(caller.host, entry, [])
        return decode_note(entry.result)

    def _write(self, host: AgentHost, entry: FinishedStep | None, sends: list[Delivery]) -> None:
        if entry is not None:
            call_journal.keep(host, entry)
        self.around.log_call(host.id, entry, sends)
        self._send(sends)


def _read_key(request: Envelope) -> bytes:
    """After a rollback a turn may rightly read something else at the same place."""
    return request.id + intent_digest(request.target.encode() + b"\0" + request.body)


def _diverged(agent: str, now: Request, before: Request) -> LocalProtocolError:
    what = f"another {now.name}" if now.target == before.target else f"{now.name} to {before.target}"
    return LocalProtocolError(
        f"agent {agent}: the call of {now.target} has diverged: an earlier attempt has sent {what} at this place. "
        'Make what varies in a step; or say diverged="replay" to take that answer, or diverged="anew" to ask again'
    )


def _causes(error: BaseException | None, depth: int) -> Iterator[BaseException]:
    if error is not None and depth:
        yield error
        for each in (error.__cause__, *(error.exceptions if isinstance(error, BaseExceptionGroup) else ())):
            yield from _causes(each, depth - 1)

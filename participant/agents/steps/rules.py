"""The rules of `Context.step` and `Context.ask`: how calls are compared, and how they can end. Pure.

::

    receipt = await ctx.step(charge, order.id, order.cents, retry=Retry(attempts=5), resolve=find_charge)

    async def charge(order_id: str, cents: int, *, token: str) -> str: ...
    async def find_charge(token: str) -> str | InDoubt | DidNotHappen: ...

Rules:
    * A step's place is its name and its ordinal among the steps of that name in the turn. A first run numbers its calls
      as it makes them. A later run finds their numbers again (`participant.agents.steps.matching`).
    * A step with a *key* is known by the key instead, whichever turn makes it. With a key the author says what the step
      is about.
    * A step returns its first result whenever it is made again at the same place. Calls are compared by *intent*: all
      arguments, or what `intent` names. Leave out there what may differ, such as a random reference or the wording of a
      model.
    * A call that was begun and has no recorded end is *in doubt*: the process died, or the function raised an error
      that does not rule out that something happened. An `idempotent` call is then repeated, since the other side acts
      on a token only once. For any other call `resolve` is asked. If that cannot tell, or there is none, the turn is
      parked, and an operator settles the step.

What the function may raise:
    * `NotDone`: certainly nothing happened.
    * `StepFailed`: the step has ended, without a result. This is recorded, and raised again whenever the turn runs again.
    * Anything else: the step is in doubt.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal, Protocol, Self, cast

import msgspec

from participant.agents.failures.policies import Retry
from participant.agents.messaging.messages import is_message_type
from participant.agents.replay.history import Traits
from participant.agents.steps.codec import Codec
from participant.agents.steps.errors import decode_error
from participant.agents.steps.results import encode_unannotated, read_result
from participant.effects.entries import Kind, State, shown_call
from participant.state.encoding.lenient import encode_equal, encode_plain
from participant.state.encoding.schema import Schema, type_name
from protocol.epochs.course import Course
from protocol.epochs.journal import FinishedStep
from protocol.errors import LimitExceeded, LocalProtocolError, SnapshotError, Unsavable, describe
from protocol.limits import (
    EFFECT_RESULT_BYTES_MAX,
    STEP_RESULT_BYTES_MAX,
    STEPS_PER_TURN_MAX,
)
from protocol.outputs.output import FencingToken

if TYPE_CHECKING:
    from collections.abc import Awaitable, Collection

    from participant.agents.context import Context
    from participant.effects.entries import Entry
    from protocol.epochs.journal import Position

OnDiverged = Literal["refuse", "replay", "ask", "again"]
STEP_NAME_CHARS_MAX: Final = 128

IN_STEP: Final[ContextVar[str]] = ContextVar("cleancut step", default="")
"""Name of the step in which the running code was started; "": in none."""
INNER: Final[ContextVar[Context | None]] = ContextVar("cleancut inner steps", default=None)
"""The context of that step's function, if it may take steps itself (`participant.agents.steps.nested`)."""


def refuse_in_step(agent: str, what: str) -> None:
    """Raise inside a step that must not be repeated, or a resolver. After a crash, nothing would come back to `what`."""
    if (step := IN_STEP.get()) and INNER.get() is None:
        raise LocalProtocolError(
            f"agent {agent}: {what} inside of step {step}, which must not be repeated. If all that it does outside is in "
            "steps of its own, say so with idempotent=True; otherwise make two steps"
        )


class _Everything:
    """Default of ``intent``: all arguments count."""

    def __repr__(self) -> str:
        return "EVERYTHING"


EVERYTHING: Final = _Everything()


class _ByPlace:
    """Default of ``key``: the call is known by its place."""

    def __repr__(self) -> str:
        return "BY_PLACE"


BY_PLACE: Final = _ByPlace()


class _DefaultLimit:
    """Default of ``timeout``: `STEP_SECONDS`."""

    def __repr__(self) -> str:
        return "DEFAULT_LIMIT"


DEFAULT_LIMIT: Final = _DefaultLimit()


class _NotGiven:
    """Default of a setting that may be an argument of the step's function, for which None and False mean something."""

    def __repr__(self) -> str:
        return "NOT_GIVEN"


NOT_GIVEN: Final = _NotGiven()


class _Unsaid(str):
    """A default that can be told from the same word, given."""

    __slots__ = ()


REFUSE: Final = cast("OnDiverged", _Unsaid("refuse"))
"""Default of ``diverged``. A repeatable step then takes its recorded result."""


@dataclass(frozen=True, slots=True)
class InDoubt:
    """Returned by a resolver that cannot tell whether the step happened."""

    reason: str = ""


@dataclass(frozen=True, slots=True)
class DidNotHappen:
    """Returned by a resolver: the step certainly did not happen and will not, so it may be done now."""


class WithSteps(msgspec.Struct, frozen=True):
    """Given as ``resolve=``, it lets the function of a step that must not be repeated take steps, call and ask.

    If that function is called again, it finds what it had done.
    """

    again: Callable[[list[str]], bool | InDoubt]
    """Whether a function that was cut off is called again. It gets the names of the steps that this has begun, and is
    not asked if records may be lost. `InDoubt` gives the reason why a person has to decide. A drain also asks it
    while the function runs, to learn whether it may suspend the step."""
    resolve: Callable[[str], Any] | None = None
    """The step's resolver, if it is not."""


class NotDone(Exception):
    """Raised by a step's function: certainly nothing happened, and nothing will. The step may be tried again."""

    def __init__(self, *arguments: object) -> None:  # else `inspect.signature` finds none
        super().__init__(*arguments)


class StepFailed(Exception):
    """Raised by a step's function: the step has ended without a result. This is recorded, and raised again each time."""

    def __init__(self, *arguments: object) -> None:  # else `inspect.signature` finds none
        super().__init__(*arguments)


class QuestionExpired(TimeoutError):
    """Nobody answered in time."""

    def __init__(self, *arguments: object) -> None:  # else `inspect.signature` finds none
        super().__init__(*arguments)


class Parking(SnapshotError):
    """Abstract: the turn cannot go on until somebody outside has made a decision. Its message stays the next to handle.

    The turn is parked even if its handler catches this error.

    Attributes:
        agent: The agent whose turn it is.
        step: Name of the step.
        token: The step's token in the effect ledger.
        intent: The intent of this call.
        result: The type that a result must have when the step is settled.
    """

    cause: Literal["in-doubt", "diverged"]
    passing = False
    """The resolver raised. The turn runs again by itself after a pause, and asks it once more."""
    why = ""
    """What has happened, without the agent and the way out."""
    call = ""
    """What the turn calls if the step did not happen; empty: that step."""

    def __init__(self, agent: str, step: str, token: str, intent: bytes, result: Schema, sentence: str = "") -> None:
        self.agent = agent
        self.step = step
        self.token = token
        self.intent = intent
        self.result = result
        super().__init__(sentence)

    def saying(self, why: str, way_out: str = "", call: str = "") -> Self:
        """Give it its words. The page shows only `why`, since it has buttons for the way out."""
        way_out = way_out or (
            f"Check. If it has not happened, run `cleancut effects settle {self.token} --did-not-happen`; if it has, give --result with what it returned"
        )
        self.why, self.call, self.args = why, call, (f"agent {self.agent}: {why}. {way_out}",)
        return self


class StepUndecided(Parking):
    """A step was begun and has no recorded end, and nobody here can tell whether it happened."""

    cause: Literal["in-doubt", "diverged"] = "in-doubt"
    looks = 0
    """For the participant: how often it has looked whether the tools beside this step have ended."""
    definite = False


class StepDiverged(Parking):
    """The turn ran again, and a step that was done now has another intent.

    Attributes:
        recorded: The recorded arguments, for people.
        wanted: The arguments now, for people.
    """

    cause: Literal["in-doubt", "diverged"] = "diverged"

    def __init__(
        self, agent: str, step: str, token: str, intent: bytes, result: Schema, *, recorded: str, wanted: str
    ) -> None:
        self.recorded = recorded
        self.wanted = wanted
        super().__init__(agent, step, token, intent, result)
        self.saying(
            f"step {step} was done with {recorded}, and the same place now wants {wanted}",
            f"Take the recorded result (`cleancut effects settle {token} --take-recorded`), or leave out of intent=... what "
            "may differ",
            shown_call(step, wanted),
        )


class Cancellable(Protocol):
    """The part of a future that is needed here."""

    def cancel(self) -> object:
        """End the wait for it. A future that is done stays as it is."""
        ...


class TurnSteps:
    """The steps and questions of one running turn; most turns have none."""

    __slots__ = (
        "asked",
        "broken",
        "failed",
        "futures",
        "parking",
        "positions",
        "result_bytes",
        "running",
        "timed_out",
        "tokens",
        "total",
        "waiting",
    )

    def __init__(self) -> None:
        self.positions: dict[tuple[Kind, str], int] = {}
        """The next ordinal for each kind and name."""
        self.asked: set[Position] = set()
        """Positions that the turn came to."""
        self.total = 0
        self.result_bytes = 0
        self.running = 0
        """How many calls have begun and are not over."""
        self.waiting = 0
        """How many of these wait for an answer, or for time to pass."""
        self.futures: list[Cancellable] = []
        """What calls wait for. These waits are cancelled when the turn is over."""
        self.tokens: dict[str, None] = {}
        """Tokens of the places that the turn came to, in order."""
        self.failed = False
        """The turn has ended with an error."""
        self.timed_out = False
        """The turn failed because something took too long."""
        self.parking: Parking | None = None
        """Why the turn is to be parked, even if its handler catches the error; None: it is not."""
        self.broken: BaseException | None = None
        """The attempt fails with this error of one of its tasks, whatever its handler makes of being cancelled for it."""

    def place(self, kind: Kind, name: str, key: bytes = b"") -> int:
        """Give a call its ordinal. A call with a key needs none and gets 0.

        Raises:
            LimitExceeded: Too many in one turn.
        """
        if self.total >= STEPS_PER_TURN_MAX:
            raise LimitExceeded(f"more than {STEPS_PER_TURN_MAX} steps and questions in one turn")
        self.total += 1
        if key:
            return 0
        ordinal = self.positions.get((kind, name), 0)
        self.positions[kind, name] = ordinal + 1
        return ordinal

    def come_to(self, place: str, token: str) -> None:
        """A call has this token. If that is not its place's own, another turn may have the latter, and says itself when it is over."""
        if token != place:
            self.tokens.pop(place, None)
        self.tokens[token] = None

    def check_over(self, agent: str, given_up: int = 0) -> None:
        """Raise if the turn cannot commit, because it is to be parked or calls that it has not `given_up` still run."""
        if self.parking is not None:
            raise self.parking
        if self.broken is not None:
            raise self.broken
        if self.running > given_up:
            raise LocalProtocolError(
                f"agent {agent}: the turn ended while {self.running} of its steps were running; await them: what a turn "
                "started must not outlive it"
            )


class Call(msgspec.Struct, kw_only=True):
    """What a step and a question have in common."""

    kind: ClassVar[Kind]
    name: str
    ordinal: int
    key: bytes
    """Encoded; empty: the author gave none."""
    intent: bytes
    declared: bytes
    """What the intent is the digest of."""
    compared: bytes
    """See `Entry.arguments`."""
    tells: bool
    """The intent is not empty, so it can tell this call from others of the same name."""
    shown: str
    diverged: OnDiverged
    result: Schema
    """Of what is recorded: the answer, the result, or what a codec makes of that."""
    place: str = ""
    """Its token, once the call has begun."""
    turn_id: bytes = b""
    """Of its turn, from then on. A step that was given up may run on after a commit."""
    begun_by: FencingToken | None = None
    """The life in which its turn ran, from then on. A step may run on after a rollback, too."""
    holds: bytes = b""
    """This and the next eight: see `Traits`."""
    owner: str = ""
    lane: str = ""
    repeatable: bool = False
    objects: bytes = b""
    named: str = ""
    harmless: bool = False
    slot: int | None = None
    equal_by: bytes = b""
    borrows: bool = False
    """It was matched with the record of another input, which it gets only if an operator agrees."""
    declared_earlier: bytes = b""
    """`declared` as release 0.3.0 encoded it, if that differs."""
    by_input: bool = False
    """See `participant.agents.steps.inputs`."""
    traits: Traits | None = None
    """Set when it has its place."""
    course: Course | None = None
    """Of a step, from just before its claim; None: no history is kept."""

    @property
    def position(self) -> Position:
        """The call's position in its turn."""
        return self.kind._value_, self.name, self.ordinal, self.key


class StepCall(Call, kw_only=True):
    """One step as it was called."""

    again: bool = False
    """If its recorded end is out of date, the function runs again, and what it returns then counts."""
    kind = Kind.STEP
    function: Callable[..., Any]
    arguments: tuple[Any, ...]
    keywords: dict[str, Any]
    wants_token: bool
    is_async: bool
    needs_thread: bool = False
    """The function is plain, or is an adapter's wrapper around a plain one."""
    codec: Codec | None
    retry: Retry
    resolve: Callable[[str], Any] | None
    with_steps: WithSteps | None = None
    idempotent: bool
    timeout_ns: int | None
    """Time limit of one call of the function."""
    default_seconds: float | None
    """The time limit if the author has set none for the step."""
    inside: str = ""
    """The token with which the names of its own steps end (`participant.agents.steps.nested`)."""
    claim: bytes = b""
    """Under which its function was last called."""
    has_steps: bool = False
    """Its function has taken a step, called or asked."""
    files: str = ""
    """Once its function has been called by an agent with workspaces: the note that says which of them have changed."""
    files_in_doubt: bool = False
    """It was interrupted, and its changes to a workspace cannot be reverted. So it is not repeated by itself."""


class AskCall(Call, kw_only=True):
    """One question as it was asked. Only questions that a participant asks by itself have a name."""

    kind = Kind.QUESTION
    question: bytes
    timeout_ns: int | None


class DoubtfulStep(msgspec.Struct, frozen=True, kw_only=True):
    """A step that was begun and has no recorded end."""

    step: str
    """Its name."""
    ordinal: int
    """Its number among the steps of this name in its turn, from 0."""
    token: str
    """The token that the step's function got."""
    shown: str
    """Its arguments on one line, which may be cut short."""


class Steps(Protocol):
    """What a context needs of its participant to make steps and questions."""

    @property
    def trails(self) -> object:
        """Keeps trails in the effect ledger (`participant.runtime.execution.replay.run.TrailLedger`)."""
        ...

    async def in_doubt(self, agents: Collection[str]) -> tuple[DoubtfulStep, ...]:
        """Steps of these agents that have no recorded end and do not run here now; oldest first."""
        ...

    def step(self, context: Context, calls: TurnSteps, call: Call) -> Awaitable[Any]:
        """Do a step or ask a question, or return its recorded end."""
        ...

    def token_of(self, lineage: str, turn_id: bytes, position: Position, number: int) -> str:
        """The token of a position in an agent's turn, for a round."""
        ...

    def turn_over(self, context: Context, calls: TurnSteps, *, done: bool) -> None:
        """A turn that made calls has ended; `done`: its message will never be handled again."""
        ...


def encode_given(schema: Schema | None, value: object, what: str) -> bytes:
    """Encode a result or an answer that comes from somebody outside.

    Args:
        schema: The type that it must have; None: the type is not known here.
        value: A value of this type, or plain data of the same form.
        what: For the error.

    Raises:
        Unsavable: The value does not fit the type.
    """
    if schema is not None:
        with contextlib.suppress(Unsavable):
            return _bounded(encode_result(schema, value, "", what), value, "", what)
    own = Schema(type(value)) if is_message_type(type(value)) else PLAIN
    data = encode_plain(own, value, "", what)
    if schema is not None:
        try:
            made = schema.construct(data)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, ValueError) as error:
            raise Unsavable("", what, type_name(value), f"{schema.shown} is wanted: {error}") from None
        if not schema.is_encoding_of(data, made):
            data = schema.encode(made, "", what)
    return _bounded(data, value, "", what)


def encode_result(schema: Schema, value: object, agent: str, step: str, codec: Codec | None = None) -> bytes:
    """Encode a step's result for the record.

    Raises:
        Unsavable: It cannot be saved, or is too long.
    """
    what = f"result of {step}"
    if codec is not None:
        try:
            value = codec.encode(value)
        except (Exception, SystemExit) as error:
            raise Unsavable(agent, what, type_name(value), f"its codec raised {describe(error)}") from error
    # Without an agent it comes from outside, and may be the answer to a question.
    unannotated = agent and schema.declared is Any
    data = encode_unannotated(value, agent, what) if unannotated else encode_equal(schema, value, agent, what)
    return _bounded(data, value, agent, step, STEP_RESULT_BYTES_MAX)


def _bounded(data: bytes, value: object, agent: str, step: str, size_max: int = EFFECT_RESULT_BYTES_MAX) -> bytes:
    if len(data) > size_max:
        raise Unsavable(
            agent,
            f"result of {step}",
            type_name(value),
            f"{len(data)} bytes; at most {size_max} are kept",
        )
    return data


def finished_of(entry: Entry) -> FinishedStep:
    """What a turn's journal keeps of an entry of the effect ledger that has an end."""
    assert entry.ended, "only an end is kept"
    return FinishedStep(
        message_id=entry.message_id,
        kind=str(entry.kind),
        name=entry.name,
        ordinal=entry.ordinal,
        state=str(entry.state),
        result=entry.result,
        reason=entry.reason,
        intent=entry.intent,
        shown=entry.shown,
        key=entry.key,
        began=entry.claimed_at,
        ended=entry.ended_at,
    )


def outcome_of(finished: FinishedStep, schema: Schema, agent: str) -> Any:  # noqa: ANN401 - of the declared type
    """What a call with a recorded end returns.

    Raises:
        StepFailed: The step ended without a result.
        QuestionExpired: Nobody answered the question in time.
        Unsavable: The recorded result does not fit the type that the code declares now.
    """
    if finished.state == State.FAILED:
        raise decode_error(finished.result) if finished.result else StepFailed(finished.reason)
    if finished.state == State.EXPIRED:
        raise QuestionExpired(f"agent {agent}: nobody answered in time: {finished.shown}")
    what = f"result of {finished.name}" if finished.kind == Kind.STEP else "answer"
    try:
        return read_result(schema, finished.result) if finished.kind == Kind.STEP else schema.read(finished.result)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, ValueError) as error:
        raise Unsavable(agent, what, "what is recorded", f"it does not fit the declared type: {error}") from None


PLAIN: Final = Schema(Any)
TIMEOUT_SECONDS_MAX: Final = 100 * 366 * 24 * 3600


def is_async(function: Callable[..., Any]) -> bool:
    """Whether calling the function gives a coroutine. If not, it may block, and runs in a thread."""
    while isinstance(function, functools.partial):
        function = function.func
    call = type(function).__call__ if not inspect.isroutine(function) else function
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(call)


def nanoseconds(timeout: object, what: str) -> int:
    """A timeout in seconds, checked."""
    if not isinstance(timeout, int | float):
        raise ValueError(f"{what}: the timeout is {timeout!r}; give a number of seconds")  # noqa: TRY004 - one error for all bad limits
    if not 0 < timeout <= TIMEOUT_SECONDS_MAX:
        raise ValueError(
            f"{what}: the timeout is {timeout!r} seconds; it must be above 0 and at most {TIMEOUT_SECONDS_MAX}"
        )
    return round(timeout * 1_000_000_000)

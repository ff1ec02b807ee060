"""A request to a model as a step, and which of its errors a retry can mend."""

# ruff: noqa: ANN401 - the results of any model

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, TypeVar, cast

import msgspec

from cleancut.adapters.failures import Failure, failure_of
from cleancut.adapters.inputs import Input
from cleancut.adapters.keys import hide_keys
from cleancut.adapters.recording.streams import complete_streams
from cleancut.adapters.turns import Work, awaited, setting
from cleancut.adapters.values import is_of_the_program
from participant import Backoff, Codec, Context, Rejected, Restarted, Retry, current
from participant.agents.failures.pauses import asked_pause_ns, errors_in
from participant.agents.replay.lanes import ONE_LANE
from participant.agents.steps.rules import INNER
from participant.state.fields import TURN_CONTEXT
from protocol.errors import SnapshotError
from protocol.limits import EFFECT_SHOWN_CHARS_MAX

T = TypeVar("T")

RETRY: Final = Retry(attempts=4, backoff=Backoff(first=0.25))
"""Within the turn. A longer outage is left to the agent's failure policy."""
_NOTE: Final = "cleancut_model_failure"
"""An attribute of an error that has left a model's step. It is recorded with the error, whose response is not."""
_WAIT_IN_TURN_NS: Final = 60_000_000_000
"""A turn holds its agent. So a longer pause is left to the failure policy, which lets other messages go on."""


def shown_request(asked: str) -> str:
    """What people see of a request, in place of its step's arguments. No word is cut, so a secret is still recognised."""
    text = asked
    if len(asked) > EFFECT_SHOWN_CHARS_MAX:
        half = EFFECT_SHOWN_CHARS_MAX // 2 - 50
        text = " ".join([*asked[:half].split()[:-1], f"... ({len(asked)} characters) ...", *asked[-half:].split()[1:]])
    return f"({text!r})" if text else "()"


def noted_failure(error: BaseException) -> Failure | None:
    """What a model's step has read in this error; None: it has not left such a step."""
    return Failure(*note) if (note := vars(error).get(_NOTE)) else None


def rejection_for(error: BaseException, failure: Failure) -> Rejected | None:
    """What a caller is told of a model's failure; None: the request is to be made again."""
    unattended = isinstance(turn := TURN_CONTEXT.get(), Context) and not turn.is_call
    if failure.sort in {"outage", "unknown"} or (failure.sort == "account" and unattended):
        return None
    # The text of a group only counts its members.
    said = next((each for each in errors_in(error) if not isinstance(each, BaseExceptionGroup)), error)
    how = f" with status {failure.status}" if failure.status else ""
    return Rejected(
        f"the model has refused the request{how}: {said}", status=failure.status, error=type(error).__name__
    )


def refusal(error: BaseException) -> Rejected | None:
    """What to raise in place of a client's error that no retry can mend. It has ``status``. Keys are taken out of both.

    That is any 4xx but 408, 409, 424 and 429. A wrong key or an empty balance counts only if a caller waits.
    """
    hide_keys(error)
    return rejection_for(error, noted_failure(error) or failure_of(error))


class _Request(Work):
    """A step tries again after any error. But one that is no outage, such as a bug, must not be paid for again."""

    __cleancut_no_files__ = True
    """What changes in a workspace meanwhile is an outside edit."""

    def __init__(
        self, run: Callable[[], Any], name: str, codec: Codec | None, retry: Retry | None, asked: str, about: object
    ) -> None:
        digests = about if isinstance(about, Input) else Input("", "", b"")
        super().__init__(run, shown=shown_request(asked), topic=digests.topic, settings=digests.settings)
        self._given, self._attempts = retry, 0
        # A copy for this step alone, which looks at it after each error.
        self._retry = retry and msgspec.structs.replace(retry)
        limit = {} if retry else {"timeout": None}
        self.settings: dict[str, Any] = dict(name=name, repeatable=True, codec=codec, retry=self._retry, **limit)

    @contextmanager
    def _read(self) -> Iterator[None]:
        try:
            yield
        except SnapshotError:
            raise
        except Rejected as rejected:
            hide_keys(rejected)
            raise
        except Exception as error:
            failure = failure_of(error)
            hide_keys(error)
            vars(error)[_NOTE] = list(failure)
            cast("Context", TURN_CONTEXT.get()).stream(Restarted(reason="a request to a model has failed"))
            if self._given is not None:
                if (refused := rejection_for(error, failure)) is not None:
                    raise refused from error
                self._plan(self._given, failure, asked_pause_ns(error))
            raise

    def _plan(self, given: Retry, failure: Failure, asked_ns: int) -> None:
        self._attempts += 1
        pause = max(given.backoff.wait_ns(self._attempts), asked_ns) / 1e9
        msgspec.structs.force_setattr(cast("Retry", self._retry), "backoff", Backoff(first=pause, maximum=pause))
        if failure.sort != "outage" or asked_ns > _WAIT_IN_TURN_NS:
            msgspec.structs.force_setattr(cast("Retry", self._retry), "attempts", 1)

    def blocking(self, *_: object) -> Any:
        with self._read():
            return self._run()

    async def awaiting(self, *_: object) -> Any:
        with self._read():
            return await self._run()

    @contextmanager
    def own_errors(self) -> Iterator[None]:
        """Goes around the step. Its record may be a refusal, if it was made with retries."""
        try:
            yield
        except Rejected as rejected:
            if self._retry is not None or (own := rejected.__cause__) is None or "status" not in vars(rejected):
                raise
            vars(own)[_NOTE] = ["refusal", vars(rejected)["status"]]
            raise own from own.__cause__


@contextmanager
def in_client(model: object) -> Iterator[None]:
    """Wrap the call of a model, inside its step. A truncated or failed stream raises an error.

    A library's client starts tasks and timers for each connection, or even each word. No steps race in these, so a later run
    need not repeat their order, and they get no lanes.
    """
    is_library = hasattr(model, "__module__") and not is_of_the_program(model)
    # A program's own model may handle its client's error, and answer in another way.
    with setting(ONE_LANE, INNER.get() if is_library else None), complete_streams(raise_ignored_errors=is_library):
        yield


def can_stream(model: object, whole: str, streamed: str) -> bool:
    """Whether the method `streamed` may replace `whole`. It may not if only `whole` is overridden."""
    for owner in (model, *type(model).__mro__):
        defined = getattr(owner, "__dict__", {})
        if whole in defined:
            return streamed in defined
    return False


def _about(ctx: Context, about: object) -> object:
    # Steps without arguments are all equal, so one could take the answer of another lane. A UUID belongs to its lane.
    return str(ctx.uuid()) if about is None else about.exact if isinstance(about, Input) else about


async def model_step(
    request: Callable[[], Awaitable[T]],
    *,
    about: object = None,
    asked: str = "",
    name: str = "model",
    codec: Codec | None = None,
    retry: Retry | None = RETRY,
) -> T:
    """Make a request to a model as a `repeatable` step of the current turn.

    When the turn runs again, it gets the answer that was recorded at the same place of its lane, even if the prompt has
    changed. So name the lane with ``ctx.lane`` where the framework starts its tasks in any order.

    Args:
        request: Makes the request, and reads a stream to its end. It shows words with ``current().stream(word)``.
        about: Plain data that says which request this is, such as a digest of its messages. With it, the answer is also
            found if the request has moved to another lane.
        asked: What the model is asked, for the history. Give the part that is new, such as the last message.
        name: Of the step.
        codec: For an answer that cannot be saved as it is.
        retry: For outages, with no pause shorter than the server asks for. After the last attempt the client's error is
            raised. None is for adapters: one attempt, no time limit, and always the client's own error. `verdict`
            judges that if it leaves the run.

    Raises:
        Rejected: As by `refusal`. Let it through to the caller.
    """
    ctx, work = current(), _Request(request, name, codec, retry, asked, about)
    with work.own_errors():
        return cast("T", await awaited(ctx.step, work.awaiting, _about(ctx, about), **work.settings))


def model_step_blocking(
    request: Callable[[], T],
    *,
    about: object = None,
    asked: str = "",
    name: str = "model",
    codec: Codec | None = None,
    retry: Retry | None = RETRY,
) -> T:
    """`model_step` for a thread and a plain function."""
    ctx, work = current(), _Request(request, name, codec, retry, asked, about)
    with work.own_errors():
        return cast("T", ctx.blocking.step(work.blocking, _about(ctx, about), **work.settings))

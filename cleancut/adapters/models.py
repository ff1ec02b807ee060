"""A request to a model as a step, and which of its errors a retry can mend."""

# ruff: noqa: ANN401 - the results of any model

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, TypeVar, cast

import msgspec

from cleancut.adapters.turns import Work, awaited
from participant import Backoff, Codec, Context, Rejected, Retry, current

T = TypeVar("T")

RETRY: Final = Retry(attempts=4, backoff=Backoff(first=0.25))
"""Within the turn. A longer outage is left to the agent's failure policy."""
_CAUSES_MAX: Final = 8
_BROKEN: Final = frozenset({"OSError", "TransportError", "APIConnectionError", "ClientConnectionError", "ClientPayloadError"})  # fmt: skip
"""Classes of Python, httpx, the models' clients and aiohttp. They are known by name, so none has to be imported."""


def with_causes(error: BaseException | None) -> Iterator[BaseException]:
    """The error, and those that frameworks have wrapped in it."""
    for _ in range(_CAUSES_MAX):
        if error is None:
            return
        yield error
        error = error.exceptions[0] if isinstance(error, BaseExceptionGroup) else error.__cause__


def _status(error: BaseException) -> int:
    """The HTTP status behind the error of any client; 0: there is none."""
    holders = (holder for each in with_causes(error) for holder in (each, getattr(each, "response", None)))
    found = (getattr(holder, name, None) for holder in holders for name in ("status_code", "status"))
    return next((each for each in found if isinstance(each, int) and 400 <= each < 600), 0)


def passes(status: int) -> bool:
    """Whether a request that has failed with this status may succeed later."""
    return status in {408, 429} or status >= 500


def refusal(error: BaseException) -> Rejected | None:
    """What to raise in place of a client's error that no retry can mend: any 4xx but 408 and 429. It has ``status``."""
    status = _status(error)
    if not status or passes(status):
        return None
    return Rejected(f"the model has refused the request with status {status}: {error}", status=status)


class _Request(Work):
    """A step tries again after any error. But one that is no outage, such as a bug, must not be paid for again."""

    def __init__(self, run: Callable[[], Any], retry: Retry) -> None:
        super().__init__(run)
        self.retry = msgspec.structs.replace(retry)
        """A copy for this step alone, which looks at it after each error."""

    @contextmanager
    def _judged(self) -> Iterator[None]:
        try:
            yield
        except Rejected:
            raise
        except Exception as error:
            if (refused := refusal(error)) is not None:
                raise refused from error
            classes = {cls.__name__ for each in with_causes(error) for cls in type(each).__mro__}
            if not _status(error) and not classes & _BROKEN:
                msgspec.structs.force_setattr(self.retry, "attempts", 1)
            raise

    def blocking(self, *_: object) -> Any:
        with self._judged():
            return self._run()

    async def awaiting(self, *_: object) -> Any:
        with self._judged():
            return await self._run()


def _about(ctx: Context, about: object) -> object:
    # Steps without arguments are all equal, so one could take the answer of another lane. A UUID belongs to its lane.
    return str(ctx.uuid()) if about is None else about


async def model_step(
    request: Callable[[], Awaitable[T]],
    *,
    about: object = None,
    name: str = "model",
    codec: Codec | None = None,
    retry: Retry = RETRY,
) -> T:
    """Make a request to a model as a `repeatable` step of the current turn.

    When the turn runs again, it gets the answer that was recorded at the same place of its lane, even if the prompt has
    changed. So name the lane with ``ctx.lane`` where the framework starts its tasks in any order.

    Args:
        request: Makes the request, and reads a stream to its end. It shows words with ``current().stream(word)``.
        about: Plain data that says which request this is, such as a digest of its messages. With it, the answer is also
            found if the request has moved to another lane.
        name: Of the step.
        codec: For an answer that cannot be saved as it is.
        retry: For 408, 429, 5xx and broken connections. After the last attempt the client's error is raised.

    Raises:
        Rejected: The model has answered with another 4xx, which is in ``status``. Let it through to the caller.
    """
    ctx, work = current(), _Request(request, retry)
    made = awaited(
        ctx.step, work.awaiting, _about(ctx, about), name=name, repeatable=True, codec=codec, retry=work.retry
    )
    return cast("T", await made)


def model_step_blocking(
    request: Callable[[], T],
    *,
    about: object = None,
    name: str = "model",
    codec: Codec | None = None,
    retry: Retry = RETRY,
) -> T:
    """`model_step` for a thread and a plain function."""
    ctx, work = current(), _Request(request, retry)
    made = ctx.blocking.step(
        work.blocking, _about(ctx, about), name=name, repeatable=True, codec=codec, retry=work.retry
    )
    return cast("T", made)

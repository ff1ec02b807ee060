"""Notes on an error which part of a run has raised it, so that a hook's "no" differs from a tool's bug. No I/O.

The innermost part that an error leaves is its origin. The note is recorded with the error, so a replay sees it too.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Final, Literal, TypeAlias

from cleancut.adapters.failures import failure_of
from participant import Rejected
from participant.agents.failures.retry_after import errors_in
from protocol.errors import SnapshotError

Origin: TypeAlias = Literal["model", "tool", "node", "prompt", "hook"]
"""``prompt`` is a function that builds a prompt. ``hook`` is any other code that a framework calls, and that may say
"no": guardrails, validators and middleware."""
_NOTE: Final = "cleancut_origin"


def note_origin(error: BaseException, origin: Origin) -> None:
    """Set an error's origin, unless it or one of its causes has one."""
    if isinstance(error, Rejected):
        return  # its attributes go to the caller
    if not origins_of(error):
        vars(error)[_NOTE] = origin


@contextmanager
def raised_by(origin: Origin) -> Iterator[None]:
    """Apply `note_origin` to an error that leaves the block."""
    try:
        yield
    except Exception as error:
        note_origin(error, origin)
        raise


async def building_prompt(original: Callable[..., Awaitable[object]], *given: object, **named: object) -> object:
    """Replaces a framework's method that calls the program's prompt function."""
    with raised_by("prompt"):
        return await original(*given, **named)


def origins_of(error: BaseException) -> set[Origin]:
    """The origins of an error and its causes."""
    return {vars(cause)[_NOTE] for cause in errors_in(error) if _NOTE in vars(cause)}


def is_worth_retrying(error: BaseException) -> bool:
    """Whether a run has ended with an error of a prompt function, or with an outage of a service that it uses."""
    origins = origins_of(error)
    if not origins or may_mean_no(error):
        return False
    return "prompt" in origins or failure_of(error, of_model=False).sort == "outage"


def may_mean_no(error: BaseException) -> bool:
    """Whether a hook has raised this error, and nothing shows that the hook has merely failed to decide."""
    if "hook" not in origins_of(error):
        return False
    if any(isinstance(cause, SnapshotError) for cause in errors_in(error)):
        return False
    # Other `OSError`s count as outages. Without an errno, this one comes from the program and not from the system.
    if any(isinstance(cause, PermissionError) and cause.errno is None for cause in errors_in(error)):
        return True
    return failure_of(error, of_model=False).sort != "outage"

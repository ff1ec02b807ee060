"""Hooks: a program's own code around each turn and each step, for traces, metrics and logs."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Literal, Protocol

import msgspec

from protocol.plain import Plain


class TurnInfo(Plain, frozen=True, kw_only=True):
    """A turn that is about to run."""

    agent: str
    """``kind/name``."""
    handler: str
    """Class and method, such as ``Shop.on_order``."""
    message: Any
    """The very object that the handler gets, so do not change it. None for ``on_start``."""
    message_id: bytes
    """The same whenever this message is handled again."""
    source: str
    """The agent that sent the message; ``outside/ingest`` for outside input."""
    attempt: int
    """From 1. It is higher when the handler has raised before."""
    headers: Mapping[str, str] = msgspec.field(default_factory=dict)
    """The message's headers."""
    origin: str = ""
    """See `Context.origin`."""
    incarnation: int = 0
    """The cluster's generation. Each rollback starts a new one, in which messages may be handled again."""
    again: bool = False
    """An earlier run of this turn failed or recorded progress. Some reruns show only later, in `WaitInfo.again`."""
    internal: bool = False
    """No application code runs: this is a default ``on_start``, or a schedule setting its next timer."""


class WaitInfo(Plain, frozen=True, kw_only=True):
    """A step, a call or a question, as the handler awaits it."""

    agent: str
    """``kind/name``."""
    kind: Literal["step", "call", "question"]
    name: str
    """The step's name, or the type of the call's message."""
    target: str
    """The called agent, or "" for a step or question."""
    again: bool
    """An earlier run of the turn reached this point. If it recorded an outcome, the work is not repeated."""


class StepInfo(Plain, frozen=True, kw_only=True):
    """A call of a step's function, or of its resolver, that is about to be made."""

    agent: str
    """``kind/name``."""
    name: str
    """The step's name."""
    token: str
    """The step id, which is the same for all attempts in all processes."""
    message_id: bytes
    """The id of the message whose turn runs the step."""
    arguments: tuple[Any, ...]
    """The very objects that the step's function gets, so do not change them."""
    keywords: Mapping[str, Any]
    """Its arguments by name."""
    attempt: int
    """From 1, under the step's own ``retry=``. It is 0 for the resolver."""
    usage: Mapping[str, Any] = msgspec.field(default_factory=dict)
    """What the step has given to `report_usage` so far, by the names of its arguments. Read it after the call."""

    @property
    def resolving(self) -> bool:
        """Whether the step's ``resolve=`` is called, to find out what became of an earlier attempt."""
        return not self.attempt


class ThreadInfo(Plain, frozen=True, kw_only=True):
    """Blocking code of the program that is about to run in a thread."""

    agent: str
    """``kind/name``."""
    kind: Literal["step", "handler", "read"]
    """A step's plain function or resolver, a handler with ``blocking=True``, or such a handler that is read-only."""
    name: str
    """The step's name, or the handler's class and method."""


class Hook(Protocol):
    """Wraps turns and steps: ``Participant(hooks=[Timing()])``. Write one or more of its methods.

    ::

        class Timing(Hook):
            @contextmanager
            def turn(self, turn: TurnInfo):
                began = time.monotonic()
                try:
                    yield
                finally:
                    print(turn.handler, time.monotonic() - began)

    The first hook of the list is the outermost. All methods but `in_thread` run on the event loop, also for blocking
    handlers, so they must not block. A context variable that a hook sets is seen by the code inside of it, and by no
    other turn.

    A hook only watches. It sees the error of the code inside, and cannot suppress or replace it. If the hook itself
    raises, the turn or step continues without it: the error is logged, and counted as ``hook_errors`` in
    `Participant.statistics`.
    """

    def turn(self, turn: TurnInfo, /) -> AbstractContextManager[object]:
        """A context manager around one run of a handler, including all that it awaits.

        It ends before the turn commits. A turn that a rollback or the end of the participant cuts short ends with
        `asyncio.CancelledError`.
        """
        del turn
        return nullcontext()

    def step(self, step: StepInfo, /) -> AbstractContextManager[object]:
        """A context manager around one attempt of a step, or one call of its resolver, including its time limit.

        A replayed step calls nothing, so only `wait` sees it. A step keeps running when its turn fails, so this may
        end after the turn's own context manager.
        """
        del step
        return nullcontext()

    def wait(self, wait: WaitInfo, /) -> AbstractContextManager[object]:
        """A context manager around a step with all its attempts, a call or a question, even when it is replayed."""
        del wait
        return nullcontext()

    def in_thread(self, thread: ThreadInfo, /) -> AbstractContextManager[object]:
        """A context manager around blocking code, entered in its thread. Use it for thread-local state.

        It may block, and several threads may be in it at once. It ends when the code does, also after a time limit.
        """
        del thread
        return nullcontext()

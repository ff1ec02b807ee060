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
    """The message's."""
    origin: str = ""
    """See `Context.origin`."""
    incarnation: int = 0
    """Of the cluster. Each rollback begins the next one, in which messages may be handled again."""
    again: bool = False
    """An earlier run of this turn has failed, or has left something in its journal. `WaitInfo.again` may show it later."""
    internal: bool = False
    """No code of the program runs: it is the ``on_start`` of a class that has none, or a schedule sets its next timer."""


class WaitInfo(Plain, frozen=True, kw_only=True):
    """A step, a call or a question, as the handler awaits it."""

    agent: str
    """``kind/name``."""
    kind: Literal["step", "call", "question"]
    name: str
    """The step's name, or the type of the call's message."""
    target: str
    """The agent that is called; "": it is no call."""
    again: bool
    """An earlier run of the turn has come here. So there may be a recorded end, and then nothing is done again."""


class StepInfo(Plain, frozen=True, kw_only=True):
    """A call of a step's function, or of its resolver, that is about to be made."""

    agent: str
    """``kind/name``."""
    name: str
    """The step's name."""
    token: str
    """The same for all attempts of this step, in all processes."""
    message_id: bytes
    """Of the message whose turn makes the step."""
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
    raises, the turn or step goes on without it: the error is logged, and counted as ``hook_errors`` in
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

        A step whose recorded result is returned calls nothing, so only `wait` sees it. A step goes on when its turn has
        failed, so this may end after the turn's own context manager.
        """
        del step
        return nullcontext()

    def wait(self, wait: WaitInfo, /) -> AbstractContextManager[object]:
        """A context manager around a step with all its attempts, a call or a question, also if its end is recorded."""
        del wait
        return nullcontext()

    def in_thread(self, thread: ThreadInfo, /) -> AbstractContextManager[object]:
        """A context manager around blocking code, in the thread that runs it: for what a library keeps for each thread.

        It may block, and several threads may be in it at once. It ends when the code does, also after a time limit.
        """
        del thread
        return nullcontext()

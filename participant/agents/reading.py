"""Runs read-only handlers on a proxy of the agent that has the state of the last commit.

The proxy is an instance of the agent's class, and shares its unsaved attributes. So the agent's own methods work on
it, and a turn of the agent may run or wait meanwhile.
"""

from __future__ import annotations

import copy
import inspect
from asyncio import to_thread  # noqa: TID251 - only a driver runs the coroutine that uses it
from contextlib import contextmanager, suppress
from functools import wraps
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NoReturn, Protocol

from participant.agents.context import Context
from participant.agents.failures.misuse import WorkflowHints
from participant.agents.in_threads import call_hooked, renew_for_async
from participant.state.committed import CommittedState
from participant.state.encoding.message_id import PrintedId
from participant.state.fields import TURN_CONTEXT
from participant.state.history import MISSING
from protocol.errors import LocalProtocolError, Unsavable
from protocol.headers import labels_in, visible_headers

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from participant.agents.hosting.host import AgentHost
    from participant.state.cells import WholeCell
    from protocol.epochs.sleeping_turns import SleepingTurn


class ReadRequest(Protocol):
    """The message metadata that a read-only handler can see. `Context` implements this too."""

    source: Any
    origin: str

    @property
    def headers(self) -> Mapping[str, str]: ...

    @property
    def message_id(self) -> bytes: ...

    def now(self) -> Any:  # noqa: ANN401 - a datetime
        """The time."""
        ...

    def open_work(self) -> tuple[AgentHost | None, SleepingTurn | None]:
        """Internal: the agent's host if it is in memory, and otherwise its suspended turn, if any."""
        ...


class ReadContext:
    """What a read-only handler gets as ``ctx``."""

    # Read through `TURN_CONTEXT`. They stop code that holds the real agent from writing into its running turn.
    closed = True
    outlived = False

    def __init__(self, reader: str, agent: str, asked: ReadRequest) -> None:
        self._reader = reader
        self.self_id = agent
        self.source = asked.source
        self.now = asked.now
        self.message_id = PrintedId(asked.message_id)
        self.origin = asked.origin
        headers = tuple(asked.headers.items())
        self.headers = MappingProxyType(visible_headers(headers))
        self.labels = MappingProxyType(labels_in(headers))
        self.open_work = asked.open_work

    def __getattr__(self, name: str) -> NoReturn:
        if not name.startswith("_") and name in vars(WorkflowHints):
            getattr(WorkflowHints, name)  # raises, with the remedy
        if name.startswith("_") or not hasattr(Context, name):
            raise AttributeError(f"a context has no {name}")
        raise LocalProtocolError(
            f"{self._reader} is read-only, and cannot use ctx.{name}: a read sends and records nothing. Do that in a "
            "handler without read_only=True"
        )


def reading(function: Callable[..., Any], *, waits: bool, blocking: bool) -> Callable[..., Any]:
    """Wrap a handler to run on a proxy. `waits` means that it may await, so turns can commit while it runs."""

    @contextmanager
    def on_proxy(agent: Any, request: ReadRequest) -> Iterator[tuple[Any, ReadContext]]:  # noqa: ANN401 - an `Agent`
        reader = f"{type(agent).__name__}.{function.__name__}"
        state = CommittedState(reader)
        context = ReadContext(reader, agent.id, request)
        with TURN_CONTEXT.set(context):
            proxy = _create_proxy(agent, state, lasting=waits or blocking)
            if agent.__cleancut_captures__:
                # An agent that has not started may have nothing to capture yet.
                with suppress(AttributeError):
                    state.watch_opaque(agent._cc_cells["capture"], proxy.capture)  # noqa: SLF001 - ours
            yield proxy, context
        state.check_unchanged()

    @wraps(function, updated=())
    def at_once(agent: object, asked: ReadRequest, message: object) -> object:
        with on_proxy(agent, asked) as arguments:
            result = function(*arguments, message)
        if inspect.iscoroutine(result):
            result.close()
            raise TypeError(f"{function.__qualname__} is read-only and returns a coroutine: make it an async def")
        return result

    @wraps(function, updated=())
    async def awaited(agent: object, asked: ReadRequest, message: object) -> object:
        with on_proxy(agent, asked) as arguments:
            if blocking:
                return await to_thread(call_hooked, "read", "", function, *arguments, message)
            renew_for_async()
            return await function(*arguments, message)

    return awaited if blocking or inspect.iscoroutinefunction(function) else at_once


def committed_view(agent: Any) -> Any:  # noqa: ANN401 - an `Agent`
    """Return a proxy for the runtime's own reads. It is valid until the caller awaits."""
    return _create_proxy(agent, CommittedState(type(agent).__name__), lasting=False)


def _create_proxy(agent: Any, state: CommittedState, *, lasting: bool) -> Any:  # noqa: ANN401 - an `Agent`
    proxy: Any = object.__new__(type(agent))
    attributes = object.__getstate__(agent)
    plain, slots = attributes if isinstance(attributes, tuple) else (attributes, {})
    whole: WholeCell | None = agent._cc_cells.get("capture") if agent.__cleancut_captures__ else None  # noqa: SLF001 - ours
    copies: dict[int, Any] = {id(agent): proxy}
    for name, value in (plain | slots).items():
        if name == "_cc_cells":
            object.__setattr__(proxy, name, state.views(agent._cc_state, lasting=lasting))  # noqa: SLF001 - ours
        elif whole is None or name == "_cc_state":
            object.__setattr__(proxy, name, value)
        else:
            _copy_attribute(proxy, name, value, copies)
    # A turn has captured the state at its start, and may have changed the attributes since.
    if whole is not None and whole.stored is not MISSING:
        if isinstance(whole.stored, Unsavable):
            raise whole.stored
        proxy.restore(whole.form.load(whole.stored))
    return proxy


def _copy_attribute(proxy: object, name: str, value: object, copies: dict[int, Any]) -> None:
    """Deep-copy an attribute, because the `restore` of an agent with `capture` may mutate it in place."""
    memo = dict(copies)
    try:
        object.__setattr__(proxy, name, copy.deepcopy(value, memo))
    except Exception:  # noqa: BLE001 - any object
        # A lock or a connection is shared. What may hold state is left out, for `restore` to set.
        if not hasattr(value, "__dict__") and not isinstance(value, dict | list | set | tuple):
            object.__setattr__(proxy, name, value)
    else:
        copies.update(memo)

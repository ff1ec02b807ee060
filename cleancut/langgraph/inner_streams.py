"""Records what a node or tool emits to code that reads an inner graph's stream, and emits it again on replay."""

# ruff: noqa: ANN401 - the items of any stream

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any, Final

from langchain_core.runnables.config import var_child_runnable_config
from msgspec import msgpack

from cleancut.adapters.turns import setting
from cleancut.adapters.values import stay_awake
from cleancut.langgraph import pinned
from cleancut.langgraph.pinned import keys
from cleancut.langgraph.values import Values
from participant.agents.calls.errors import repairable
from participant.state.warn_once import warn_once

_RECORDED_BYTES_MAX: Final = 4 << 20
_REMEDY: Final = 'Read it with stream_mode="values" or "updates"'
_ACTIVE: Final[ContextVar[tuple[StreamRecorder, ...]]] = ContextVar("cleancut stream recorders", default=())


class _Tap:
    """Replaces the function that feeds a stream, and copies its calls to the recorders of the enclosing steps."""

    def __init__(self, emit: Callable[..., None]) -> None:
        self._emit = emit

    def __call__(self, *arguments: Any, **keywords: Any) -> None:
        for recorder in _ACTIVE.get():
            recorder.add(self, arguments, keywords)
        self._emit(*arguments, **keywords)


def tap_streams(loop: Any) -> None:
    """Prepare the streams of an inner graph that is about to start."""
    runtime = loop.config[keys.CONF].get(keys.CONFIG_KEY_RUNTIME)
    reads_custom = loop.stream is not None and "custom" in loop.stream.modes
    if reads_custom and runtime is not None and not isinstance(runtime.stream_writer, _Tap):
        tapped = runtime.override(stream_writer=_Tap(runtime.stream_writer))
        loop.config = pinned.patch_configurable(loop.config, {keys.CONFIG_KEY_RUNTIME: tapped})
    for handler in getattr(loop.manager, "inheritable_handlers", ()):
        name = pinned.emitter_name(handler)
        if name and not isinstance(getattr(handler, name), _Tap):
            setattr(handler, name, _Tap(getattr(handler, name)))


class StreamRecorder:
    """The stream items of one step. `where` names the step in messages."""

    def __init__(self, config: Any, serde: Any, where: str) -> None:
        self._config = config
        self._serde = serde
        self._where = where
        self._values = Values(serde, {})
        self._items: list[tuple[str, bytes]] = []
        self._problem = ""
        self._taps: dict[str, tuple[_Tap, object]] = {}
        writer = getattr(config[keys.CONF].get(keys.CONFIG_KEY_RUNTIME), "stream_writer", None)
        if isinstance(writer, _Tap):
            self._taps["custom"] = writer, None
        for handler in getattr(config.get("callbacks"), "handlers", ()):
            name = pinned.emitter_name(handler)
            if name == "":
                self._problem = f"{type(handler).__name__} is not supported"
            elif name and isinstance(getattr(handler, name), _Tap):
                self._taps[f"{name} {len(self._taps)}"] = getattr(handler, name), handler

    def recording(self) -> AbstractContextManager[None]:
        """Wrap the step's body."""
        return setting(_ACTIVE, (*_ACTIVE.get(), self))

    def add(self, source: _Tap, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> None:
        """Record an item, unless its reader is inside this step."""
        for stream, (tap, _) in self._taps.items():
            if tap is source and not self._problem:
                try:
                    self._items.append((stream, self._values.keep([keywords, *arguments])))
                except TypeError as error:
                    self._problem = str(error)

    def record(self) -> bytes:
        """The items for the step's result; empty if nobody reads a stream."""
        if not self._taps and not self._problem:
            return b""
        data = msgpack.encode([self._items, self._values.new])
        if len(data) > _RECORDED_BYTES_MAX:
            self._problem = f"it exceeds {_RECORDED_BYTES_MAX} bytes"
        if not self._problem:
            return data
        stay_awake()
        reason = f"the stream of {self._where} cannot be recorded ({self._problem})"
        warn_once(f"{reason}, so a crash while it is read rejects the message. {_REMEDY}")
        return msgpack.encode(reason)

    def replay(self, record: bytes) -> None:
        """Emit the recorded items. Raises `Rejected` if they could not be recorded."""
        if not self._taps and not self._problem:
            return
        if not record:
            warn_once(f"{self._where} was recorded without its stream, so the reader misses its items. {_REMEDY}")
            return
        decoded = msgpack.decode(record)
        if isinstance(decoded, str):
            raise repairable(f"the run cannot be resumed: {decoded}. {_REMEDY}")
        items, blobs = decoded
        values = Values(self._serde, blobs)
        with setting(var_child_runnable_config, self._config):  # the stream writer reads its namespace there
            for stream, ref in items:
                if stream in self._taps:
                    tap, handler = self._taps[stream]
                    keywords, *arguments = values.load(ref)
                    pinned.mark_emitted(handler, arguments)
                    tap(*arguments, **keywords)

"""A tool that was cut off after it had begun to run an agent is called again, so that this run goes on.

What the tool has done by itself, beside that run, is in no step. So the second call is watched until it has come as far as
the first one, through Python's audit events. These come before the act. A tool that is about to write a file, to connect or
to start a program is stopped there, and is in doubt (P7). Not all acts have an event, so the log names the tool (P14).
"""

from __future__ import annotations

import functools
import os
import sys
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final

from participant.agents.steps.rules import INNER
from participant.state.warn_once import warn_once

_ACTS: Final = frozenset({
    "open", "os.link", "os.remove", "os.rename", "os.rmdir", "os.symlink", "os.truncate", "sqlite3.connect",
    "os.exec", "os.fork", "os.kill", "os.killpg", "os.posix_spawn", "os.spawn", "os.system", "subprocess.Popen",
    "socket.connect", "socket.sendmsg", "socket.sendto", "ftplib.sendcmd", "http.client.send", "smtplib.send",
})  # fmt: skip
_WATCH: Final[ContextVar[Watch | None]] = ContextVar("cleancut second call", default=None)


def has_run_an_agent(steps: list[str]) -> bool:
    """Whether a tool with these steps has. Other steps say nothing for the rest of it."""
    return any(name.startswith(("model", "node ")) for name in steps)


def acts(event: str, arguments: tuple[Any, ...]) -> bool:
    """Whether an audit event may change something outside."""
    if event in {"open", "os.rename"}:
        path = arguments[0]
        # An import writes bytecode. Of a descriptor, the event for its path has come before.
        if isinstance(path, int) or "__pycache__" in str(path) or path == os.devnull:
            return False
    return event in _ACTS and (event != "open" or bool(arguments[2] & (os.O_WRONLY | os.O_RDWR)))


class _Stopped(BaseException):
    """No ``except Exception`` of the tool or its framework takes it."""


class Watch:
    """Goes around the second call, in its step. If it has stopped that call, the ``with`` block ends without a result."""

    def __init__(self, tool: str) -> None:
        self._tool = tool
        self._context: Any = None
        self.reason = ""
        """Why the call was stopped."""

    def __enter__(self) -> None:
        _listen()
        self._context, self._before = INNER.get(), _WATCH.set(self)
        warn_once(
            f"tool {self._tool} was cut off after it had begun to run an agent, so it is called again, and that run goes on. "
            "It is stopped if it writes a file, connects or starts a program on its way there. What it does otherwise, as "
            f"over an open connection, happens twice: put that into a function with @once, or say cut_off={{{self._tool!r}: 'doubt'}}"
        )  # fmt: skip

    def __exit__(self, *_: object) -> bool:
        with suppress(ValueError):  # the collector ends an abandoned turn in another context
            _WATCH.reset(self._before)
        return bool(self.reason)

    def see(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Raise if the tool's own code is about to do what it may have done before."""
        context = self._context
        watched = not context.closed and (self.reason or not context.goes_on)
        if watched and INNER.get() is context and acts(event, arguments):
            self.reason = self.reason or (
                f"beside running an agent it acts by itself ({event}), which it may have done before. With --did-not-happen "
                f"it does so again, and the agent's run goes on. If that never does harm, say cut_off={{{self._tool!r}: 'repeat'}}"
            )  # fmt: skip
            raise _Stopped


@functools.cache
def _listen() -> None:
    """A hook stays for good, so only a process that makes such a call gets one."""

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if event in _ACTS and (watch := _WATCH.get()) is not None:
            watch.see(event, arguments)

    sys.addaudithook(hook)

"""What a check has found, and the surroundings in which the program's code runs meanwhile."""

from __future__ import annotations

import logging
import sys
import traceback
from contextlib import contextmanager
from functools import cache
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterator

_WAYS_OUT: Final = frozenset({
    "socket.connect", "socket.sendto", "socket.getaddrinfo", "socket.gethostbyname",
    "subprocess.Popen", "os.system", "os.posix_spawn", "os.exec",
})  # fmt: skip
_WARNERS: Final = frozenset({"warn_once", "say_what_is_left", "finish", "warn_of_kept", "warn_of_reading"})
"""The functions whose warnings are about code and data. Others tell of the crash that a copy looks like."""
_sealed: list[Report] = []


class Finding(msgspec.Struct):
    """One sentence, which holds for some agents of a kind."""

    level: Literal["problem", "untried", "warning"]
    agent: str
    """The first of them; "": it concerns no agent."""
    text: str
    count: int = 1


class Report(logging.Handler):
    """Collects findings, also from the log."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self._found: dict[tuple[str, str, str], Finding] = {}
        self.tried = {"agents": 0, "messages": 0, "timers": 0, "turns": 0}
        self.versions: dict[str, tuple[int, int]] = {}
        """Kinds that the code migrates -> their oldest stored version, and that of the code."""
        self.errors: list[str] = []
        """What was logged as an error."""
        self.refused = 0
        """How often the code was kept from reaching the world."""

    @property
    def findings(self) -> list[Finding]:
        """In the order in which they were found."""
        return list(self._found.values())

    def add(self, level: Literal["problem", "untried", "warning"], agent: str, text: str) -> None:
        """Note something of an agent. What is the same for others of its kind is only counted."""
        text = text.replace(f"agent {agent}: ", "")
        key = level, agent.partition("/")[0], text.replace(agent, "") if agent else text
        if key in self._found:
            self._found[key].count += bool(agent) and self._found[key].agent != agent
        else:
            self._found[key] = Finding(level, agent, text)

    def failed(self, agent: str, text: str, refused: int) -> None:
        """Code has raised. That says nothing if it was kept from the world since `Report.refused` had this value."""
        self.add("problem" if self.refused == refused else "untried", agent, text)

    def migrates(self, kind: str, saved: int, code: int) -> None:
        """Note the versions of a state and of its class."""
        if saved < code:
            self.versions[kind] = min((saved, code), self.versions.get(kind, (saved, code)))

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.ERROR:
            self.errors.append(record.getMessage())
        elif record.funcName in _WARNERS:
            self.add("warning", "", record.getMessage())

    @contextmanager
    def sealed(self) -> Iterator[None]:
        """Meanwhile this gets Cleancut's log, and Python opens no connection and starts no process."""
        logger = logging.getLogger("cleancut")
        _watch()
        logger.addHandler(self)
        propagates, logger.propagate = logger.propagate, False
        _sealed.append(self)
        try:
            yield
        finally:
            _sealed.remove(self)
            logger.propagate = propagates
            logger.removeHandler(self)


@cache
def _watch() -> None:
    """Python cannot remove an audit hook, so there is one for all checks."""

    def refuse(event: str, _arguments: tuple[Any, ...]) -> None:
        if _sealed and event in _WAYS_OUT and not _reads_the_store():
            _sealed[-1].refused += 1
            _sealed[-1].add("untried", "", f"the code has tried to reach the world outside of a step ({event})")
            raise PermissionError(f"cleancut check does not let code reach the world ({event})")

    sys.addaudithook(refuse)


def _reads_the_store() -> bool:
    """A bucket is reached over the network, too."""
    return any(frame.f_globals.get("__package__") == "protocol.storage" for frame, _ in traceback.walk_stack(None))

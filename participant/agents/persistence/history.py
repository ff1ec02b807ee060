"""What an agent's class says about its history, and how its records become readable, lose their secrets and get small enough. Pure."""

from __future__ import annotations

from contextlib import suppress
from functools import partial, reduce
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec
from msgspec.structs import replace

from protocol.history.records import Turn, encode_turn, left_out, mapped, without_type
from protocol.limits import KIB, MIB

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable

    from participant.agents.agent import Agent
    from participant.agents.context import TurnRun
    from protocol.envelope import Envelope
    from protocol.epochs.journal import FinishedStep

RECORD_BYTES_MAX: Final = 256 * KIB
"""A longer record is shortened: the history is for people, and lies in memory until the next epoch."""
_SHORTER: Final = ((32 * KIB, 1000), (KIB, 1000), (100, 100), (100, 0))
"""The longest value, and the most steps, sends, timers and outputs. The first pair with which a record fits is taken."""
_SHOWN_BYTES_MAX: Final = 4 * MIB
"""To open a longer result would hold the event loop, and it would be left out all the same."""
_SHOWS: Final[list[tuple[str, Callable[[Any], Any]]]] = []


class Historian(Protocol):
    """Keeps the records (`participant.runtime.execution.history`). A host is an `AgentHost`, whose module imports this one."""

    def closing(self, host: Any, run: TurnRun) -> None:  # noqa: ANN401 - as above
        """A message's last run is over. `turn_committed` or `ended` comes next."""
        ...

    def turn_committed(self, host: Any, done: Any, result: Any) -> None:  # noqa: ANN401 - as above
        """A `Turn` has just committed, with this `TurnResult`."""
        ...

    def ended(
        self,
        host: Any,  # noqa: ANN401 - as above
        message: Envelope,
        outcome: str,
        reason: str,
        attempt: int,
        steps: Collection[FinishedStep],
    ) -> None:
        """A message has had its last attempt, and no turn has committed."""
        ...

    def decided(self, host: Any, message: Envelope, outcome: str, by: str, reason: str = "") -> None:  # noqa: ANN401 - as above
        """Something has become of a message outside of any turn."""
        ...

    def waits(self, host: Any, question: bytes = b"", since: int = 0) -> None:  # noqa: ANN401 - as above
        """An agent's turn is parked, or asks this. `since`: the time of day, if it has asked that before a restart."""
        ...

    def sleeps(self, host: Any) -> None:  # noqa: ANN401 - as above
        """An agent's turn is put away, so it may leave memory with its messages."""
        ...

    def answers(self, host: Any, signals: Iterable[tuple[Envelope, bytes]]) -> None:  # noqa: ANN401 - as above
        """An agent whose turn runs has taken these out of its mailbox."""
        ...


def show_results(beginning: str, function: Callable[[Any], Any]) -> None:
    """Say how the history shows the results of some steps, in this process. It is for results that hold bytes.

    People cannot read bytes, and ``history=function`` does not find the secrets in them.

    Args:
        beginning: Of the names of these steps, such as ``"tool "``.
        function: Gets a result as plain data, and returns what the history has in its place. If it raises, as for the step
            of another adapter, the result stays.
    """
    if (beginning, function) not in _SHOWS:
        _SHOWS.append((beginning, function))


def make_readable(turn: Turn) -> None:
    """Replace the results of a record's steps as `show_results` has said."""
    for step in turn.steps if _SHOWS else ():
        if step.kind == "step" and 0 < len(step.result) <= _SHOWN_BYTES_MAX:
            for function in (each for beginning, each in _SHOWS if step.name.startswith(beginning)):
                with suppress(Exception):
                    step.result = encode_turn(function(without_type(msgspec.msgpack.decode(step.result))))
                    break


def redactor_of(cls: type[Agent]) -> Callable[[Turn], Turn] | None:
    """What takes the secrets out of the records of this class. None: it has said of none."""
    if callable(cls.__cleancut_history__):
        return partial(_redacted, cls.__cleancut_history__)
    redacting = [field for field in cls.__cleancut_fields__.values() if field.redact is not None]
    if not redacting:
        return None
    if any(field.declared is not str for field in redacting):
        # Such a function cannot take a message, and the secret has come in one.
        return without_values
    functions: list[Any] = [field.redact for field in redacting]
    return partial(_redacted, lambda text: reduce(lambda kept, function: function(kept), functions, text))


def without_values(turn: Turn) -> Turn:
    """A record that has only names, states and times."""
    return mapped(turn, value=left_out, text=lambda _: "(left out)")


def _redacted(function: Callable[[str], str], turn: Turn) -> Turn:
    def text(given: str) -> str:
        try:
            return str(function(given)).encode(errors="replace").decode()
        except Exception as error:  # noqa: BLE001 - the user's code; its message may quote the secret
            return f"(left out: the function that redacts it raised {type(error).__name__})"

    def walk(part: object) -> object:
        if isinstance(part, dict):
            return {key: walk(each) for key, each in part.items()}
        if isinstance(part, list):
            return list(map(walk, part))
        return text(part) if isinstance(part, str) else part

    def value(data: bytes) -> bytes:
        try:
            return encode_turn(walk(msgspec.msgpack.decode(data)))
        except (msgspec.MsgspecError, ValueError, TypeError, RecursionError):
            return left_out(data)

    return mapped(turn, value, text)


def shortened(turn: Turn) -> tuple[Turn, bytes]:
    """A record that was too long, without its longest values; and its encoding."""
    count = len(turn.steps) + len(turn.sends) + len(turn.timers) + len(turn.outputs)
    short, record = turn, b""
    for size, most in _SHORTER:
        short = replace(
            turn,
            steps=turn.steps[:most],
            sends=turn.sends[:most],
            timers=turn.timers[:most],
            outputs=turn.outputs[:most],
        )
        short.left_out = count - len(short.steps) - len(short.sends) - len(short.timers) - len(short.outputs)
        short = mapped(short, partial(_at_most, size), partial(_beginning, size))
        if len(record := encode_turn(short)) <= RECORD_BYTES_MAX:
            break
    return short, record


def _at_most(size: int, value: bytes) -> bytes:
    return value if len(value) <= size else left_out(value)


def _beginning(size: int, text: str) -> str:
    return text[:size]

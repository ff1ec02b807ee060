"""Prepares turn records for the history: makes results readable, redacts secrets and truncates. No I/O."""

from __future__ import annotations

from contextlib import suppress
from functools import partial, reduce
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec
from msgspec.structs import replace

from protocol.history.records import Step, Turn, encode_turn, left_out, mapped, without_type
from protocol.limits import KIB, MIB

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping

    from participant.agents.agent import Agent
    from participant.agents.hosting.host import AgentHost
    from participant.agents.hosting.turn import Turn as RunningTurn
    from participant.agents.hosting.turn import TurnResult
    from participant.agents.replay.ports import Run
    from protocol.envelope import Envelope
    from protocol.epochs.journal import FinishedStep, Position

RECORD_BYTES_MAX: Final = 256 * KIB
"""Longer records are truncated: they are only for display, and stay in memory until the next epoch."""
_TRUNCATION_LEVELS: Final = ((32 * KIB, 1000), (KIB, 1000), (100, 100), (100, 0))
"""Truncation levels, tried in order: the maximum value size, and the maximum steps, sends, timers and outputs."""
_SHOWN_BYTES_MAX: Final = 4 * MIB
"""Decoding a longer result would block the event loop, and it would be omitted anyway."""
_RESULT_FORMATTERS: Final[list[tuple[str, Callable[[Any], Any]]]] = []


class TurnRecorder(Protocol):
    """Records turns in the history (`participant.runtime.execution.history`).

    Each `host` is an `AgentHost`, whose module imports this one.
    """

    def closing(self, host: AgentHost, run: Run) -> None:
        """A message's last run is over. `turn_committed` or `ended` comes next."""
        ...

    def skipped(self, host: AgentHost, questions: Mapping[Position, Step]) -> None:
        """The turn that is ending has skipped these questions. It precedes `closing`."""
        ...

    def skipped_earlier(self, host: AgentHost, message: Envelope, questions: list[Step]) -> None:
        """A turn that is already recorded has turned out to have skipped these questions."""
        ...

    def turn_committed(self, host: AgentHost, done: RunningTurn, result: TurnResult) -> None:
        """A turn has just committed."""
        ...

    def ended(
        self,
        host: AgentHost,
        message: Envelope,
        outcome: str,
        reason: str,
        attempt: int,
        steps: Collection[FinishedStep],
        by: str = "",
        *,
        was_idle: bool = False,
    ) -> None:
        """A message has had its last attempt, and no turn has committed. With `was_idle`, none was open."""
        ...

    def decided(self, host: AgentHost, message: Envelope, outcome: str, by: str, reason: str = "") -> None:
        """Record an outcome that a message got outside any turn, such as an operator's decision."""
        ...

    def waits(self, host: AgentHost, question: bytes = b"", since: int = 0) -> None:
        """A turn is parked or asks a question. `since` is the wall-clock time if it first asked before a restart."""
        ...

    def status_changed(self, host: AgentHost) -> None:
        """A running workflow has a new status."""
        ...

    def sleeps(self, host: AgentHost, took: int = 0) -> None:
        """An agent's turn is suspended after `took` ns, so the agent and its messages may be evicted from memory."""
        ...

    def answers(self, host: AgentHost, signals: Iterable[tuple[Envelope, bytes]]) -> None:
        """An agent with a running turn has received these signals, such as answers to its calls."""
        ...


def show_results(beginning: str, function: Callable[[Any], Any]) -> None:
    """Register a function that converts the results of some steps for the history, in this process.

    Use it for results that contain bytes, which users cannot read and ``history=function`` cannot redact.

    Args:
        beginning: The prefix of these steps' names, such as ``"tool "``.
        function: Takes a result as plain data, and returns its replacement. If it raises, for example on a step of
            another adapter, the result is kept as it is.
    """
    if (beginning, function) not in _RESULT_FORMATTERS:
        _RESULT_FORMATTERS.append((beginning, function))


def make_readable(turn: Turn) -> None:
    """Apply the functions that `show_results` registered to the record's step results."""
    if not _RESULT_FORMATTERS:
        return
    for step in turn.steps:
        if step.kind == "step" and 0 < len(step.result) <= _SHOWN_BYTES_MAX:
            for function in (convert for prefix, convert in _RESULT_FORMATTERS if step.name.startswith(prefix)):
                with suppress(Exception):
                    step.result = encode_turn(function(without_type(msgspec.msgpack.decode(step.result))))
                    break


def redactor_of(cls: type[Agent]) -> Callable[[Turn], Turn] | None:
    """The function that redacts this class's records, or None if the class declares no secrets."""
    if callable(cls.__cleancut_history__):
        return partial(_redacted, cls.__cleancut_history__)
    redacting = [field for field in cls.__cleancut_fields__.values() if field.redact is not None]
    if not redacting:
        return None
    if any(field.declared is not str for field in redacting):
        # A redactor for another type cannot be applied to the message that brought the secret, so omit all values.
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
            return {key: walk(item) for key, item in part.items()}
        if isinstance(part, list):
            return list(map(walk, part))
        return text(part) if isinstance(part, str) else part

    def value(data: bytes) -> bytes:
        try:
            return encode_turn(walk(msgspec.msgpack.decode(data)))
        except msgspec.MsgspecError, ValueError, TypeError, RecursionError:
            return left_out(data)

    return mapped(turn, value, text)


def shortened(turn: Turn) -> tuple[Turn, bytes]:
    """Truncate a record that is too long. Returns the new record and its encoding."""
    count = len(turn.steps) + len(turn.sends) + len(turn.timers) + len(turn.outputs)
    short = turn
    record = b""
    for size, items_max in _TRUNCATION_LEVELS:
        short = replace(
            turn,
            steps=turn.steps[:items_max],
            sends=turn.sends[:items_max],
            timers=turn.timers[:items_max],
            outputs=turn.outputs[:items_max],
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

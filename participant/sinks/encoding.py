"""Calls the user's functions that encode an output, and tells a bad output from an outage (`protocol.outages`)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from protocol.outages import SINK_ATTEMPTS, OutageJudge

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from participant.sinks.base import SinkOutput


_PROBES_MAX: Final = 8
"""How many other outputs are tried to recognize an outage. Each may take as long as a request that times out."""


class BadOutput(Exception):
    """An output that can never be encoded. The text describes the function's error."""


class Encoder[T]:
    """The encoding function of one sink. Errors of the sink's destination never pass through it."""

    def __init__(self, function: Callable[[SinkOutput], T]) -> None:
        self._function = function
        self._outages: OutageJudge[SinkOutput] = OutageJudge(SINK_ATTEMPTS)

    def encode(self, output: SinkOutput, batch: Sequence[SinkOutput]) -> T:
        """Encode one output of a batch. Raises `BadOutput`, or the function's own error during an outage."""
        try:
            encoded = self._function(output)
        except Exception as error:
            others = [other for other in batch[-_PROBES_MAX:] if other.token != output.token]
            if self._outages.must_wait(error, self._function, output.token, others=others):
                raise
            raise BadOutput(_describe(error)) from error
        self._outages.accepted = output
        self._outages.passed(output.token)
        return encoded


def _describe(error: Exception) -> str:
    text = f"{type(error).__name__}: {error}"
    if isinstance(error, AttributeError) and isinstance(error.obj, dict):
        return f"{text}. A sink gets emitted objects as dicts, so read a field with [{error.name!r}]"
    return text

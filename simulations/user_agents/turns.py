"""Patches the agent runtime during `simulate` to inject the `start` messages and count handler failures."""

from __future__ import annotations

from collections import Counter
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from blake3 import blake3

from participant.agents.hosting.host import AgentHost
from participant.agents.hosting.turn import Turn
from participant.agents.messaging.messages import encode_envelope
from protocol.envelope import OUTSIDE, Envelope
from protocol.errors import describe
from protocol.ids import MESSAGE_ID_BYTES, MessageId
from simulations.cluster.lockstep import calls_in_lockstep
from simulations.world.patcher import Patcher

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence


class Handlers:
    """Successes and failures of each handler."""

    def __init__(self) -> None:
        self.succeeded: set[str] = set()
        self.failures: Counter[str] = Counter()
        self.first_error: dict[str, str] = {}

    def only_failed(self) -> dict[str, str]:
        """``Class.method`` -> a sentence, for each handler that has failed and has never succeeded."""
        return {
            name: f"{name} never succeeded in {count} attempts; the first ended with {self.first_error[name]}"
            for name, count in sorted(self.failures.items())
            if name not in self.succeeded
        }


@contextmanager
def watched_turns(handlers: Handlers, start: Callable[[str], Sequence[tuple[int, object]]]) -> Iterator[None]:
    """Count turn outcomes, and give each agent its `start` messages whenever it starts with fresh state.

    The messages are queued right after ``on_start``, and their ids derive from that message's id. Every cut therefore
    contains them once, and their recorded steps still match after a rollback to the initial state.

    Args:
        handlers: Receives the counts.
        start: Agent -> its messages, each with its number.
    """

    def with_messages(start_fresh: Callable[..., None]) -> Callable[..., None]:
        def begin(host: AgentHost, *arguments: Any, **keywords: Any) -> None:  # noqa: ANN401 - the method's own
            start_fresh(host, *arguments, **keywords)
            first = host.mailbox[0][0].id
            for position, (number, message) in enumerate(start(host.id), 1):
                identity = blake3(first + b"%d" % number).digest(length=MESSAGE_ID_BYTES)
                envelope = Envelope(MessageId(identity), OUTSIDE, host.id, *host.registry.encode(message))
                host.mailbox.insert(position, (envelope, encode_envelope(envelope)))

        return begin

    def counted(commit: Callable[..., object]) -> Callable[..., object]:
        def succeeds(turn: Turn, *arguments: Any, **keywords: Any) -> object:  # noqa: ANN401 - as above
            result = commit(turn, *arguments, **keywords)
            handlers.succeeded.add(turn.handler_name)
            return result

        return succeeds

    def noted(rollback: Callable[..., object]) -> Callable[..., object]:
        def fails(turn: Turn, error: BaseException, *arguments: Any, **keywords: Any) -> object:  # noqa: ANN401 - as above
            handlers.failures[turn.handler_name] += 1
            handlers.first_error.setdefault(turn.handler_name, describe(error))
            return rollback(turn, error, *arguments, **keywords)

        return fails

    patcher = Patcher()
    try:
        patcher.method(AgentHost, "start_fresh", with_messages)
        patcher.method(Turn, "commit", counted)
        patcher.method(Turn, "rollback", noted)
        with calls_in_lockstep():
            yield
    finally:
        patcher.undo()

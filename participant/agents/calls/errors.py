"""How a call ends without an answer."""

from __future__ import annotations

from protocol.errors import SnapshotError


class CallFailed(SnapshotError):
    """The call has no answer: its message has become a dead letter, or it could not be made."""

    definite = False


class CallDeadlock(CallFailed):
    """The call closes a circle of agents that wait for each other."""


class CallCancelled(CallFailed):
    """The call has no answer, because its message was cancelled."""


class CallTimeout(TimeoutError):
    """No answer came in time. The request is not taken back: the agent still handles it."""

    def __init__(self, *arguments: object) -> None:  # else `inspect.signature` finds none
        super().__init__(*arguments)

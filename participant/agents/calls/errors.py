"""The errors that a call to an agent can raise."""

from __future__ import annotations

from protocol.errors import SnapshotError


class CallFailed(SnapshotError):
    """The call has no answer: its message has become a dead letter, or it could not be made."""

    definite = False


class CallDeadlock(CallFailed):
    """The call would complete a cycle of agents that wait for each other."""


class CallCancelled(CallFailed):
    """The call has no answer, because its message was cancelled."""


class CallTimeout(TimeoutError):
    """No answer arrived in time. The request is not withdrawn: the agent still handles it."""

    def __init__(self, *arguments: object) -> None:  # else `inspect.signature` finds none
        super().__init__(*arguments)


class Rejected(Exception):
    """Raise this, or a subclass, to reject a message. The turn is undone, with no retry and no dead letter.

    The caller gets the error with its class, its arguments and its attributes. Keywords become attributes:
    ``Rejected("sold out", left=0).left``.
    """

    def __init__(self, *arguments: object, **data: object) -> None:
        super().__init__(*arguments)
        vars(self).update(data)

"""`Context.commit`: ends a turn and begins the next one for the same message, while the handler goes on. Pure.

Rules:
    * The message stays at the head of its mailbox, and counts its commits (`Envelope.commits`). So cuts, the log and dead
      letters keep the count with the message.
    * Each turn of a message has an id of its own (`Envelope.turn_id`). The ids of its messages, calls and outputs, and
      the tokens of its steps, are made of that. So they never collide, and are the same whenever that turn runs.
    * The next turn begins as it would if the handler started from its top: all that counts within a turn begins at 0.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from participant.agents.messages import encode_envelope

if TYPE_CHECKING:
    from participant.agents.host import AgentHost, Turn
    from protocol.envelope import Envelope


def count_commit(host: AgentHost) -> tuple[Envelope, bytes]:
    """Write into the message at the head that one more of its turns has committed. A replay of the log does the same."""
    envelope = host.mailbox[0][0]
    envelope = msgspec.structs.replace(envelope, commits=envelope.commits + 1, attempts=0)
    counted = host.mailbox[0] = envelope, encode_envelope(envelope)
    return counted


def begin_next(host: AgentHost, turn: Turn, *, progress: bool) -> None:
    """Begin the next turn, after ``turn.commit(now, so_far=True)``.

    Args:
        host: The turn's.
        turn: It goes on as the next one.
        progress: The turn has come further than earlier attempts. Otherwise their failures still count, or a handler that
            commits and then fails would be tried for ever.
    """
    turn.failed_before = 0 if progress else turn.failed_before + turn.context.attempt - 1
    turn.envelope, turn.data = count_commit(host)
    turn.context.begin_after_commit(turn.envelope)
    if host.whole is not None:
        host.whole.capture_before_turn()
    host.touch()

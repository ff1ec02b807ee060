"""Log-based recovery: local checkpoint timers and a pessimistic log. A turn's message is sent only once it is durable.

No participant can depend on a turn that may be lost, so only the failed participant rolls back.

Source: pessimistic logging, in the terms of Elnozahy, Alvisi, Wang and Johnson 2002.
Differences: as with ``durability="turn"``, the log holds each turn's results, so replay runs no handler. Unlike in
production, the log is never truncated or lost, and messages are resent from it without acknowledgements.
"""

from __future__ import annotations

from collections.abc import Sequence

from simulations.components.strategies.machines.base import (
    Append,
    Cut,
    Due,
    Effects,
    Event,
    Handled,
    Machine,
    Plan,
    Restore,
    Store,
    SurvivingState,
    Synced,
    send,
)


class Logged(Machine):
    """One participant's state machine for pessimistic logging."""

    logs = True

    def step(self, event: Event, now: float) -> Effects:
        match event:
            case Handled():
                return (Append(event),)
            case Synced(turn):
                return send(turn.sends)
            case Due():
                self.number += 1
                return (Cut(), Store(self.number))
            case _:
                return ()

    @classmethod
    def recover(cls, remains: Sequence[SurvivingState]) -> Plan:
        """The failed participant loads a checkpoint, and replays its log from there."""
        failed = next(who for who, node in enumerate(remains) if node.memory is None)
        checkpoints, log, _ = remains[failed]
        # A checkpoint that is ahead of the log lacks the messages of its last turns.
        base = next(checkpoint for checkpoint in reversed(checkpoints) if checkpoint.state.turns <= len(log))
        state = base.state
        for turn in log[state.turns :]:
            state = state.after(turn.message, None if turn.sends is None else turn.sends.target)
        handled = [(node.memory.state if node.memory else state).handled for node in remains]
        sent = (turn.sends for node in remains for turn in node.log if turn.sends is not None)
        resend = [
            message
            for message in sent
            if failed in (message.source, message.target) and message.number > handled[message.target][message.source]
        ]
        return Plan({failed: Restore(base, state)}, resend)

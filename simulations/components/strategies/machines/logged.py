"""Log-based recovery: own timers, and a pessimistic log. A turn's message leaves only when the turn is durable.

So nobody depends on a turn that can be lost, and only the failed participant goes back.

Source: pessimistic logging, in the terms of Elnozahy, Alvisi, Wang and Johnson 2002.
Differences: as with ``durability="turn"``, the log holds what a turn did, so replay runs no handler. Unlike there, the log
is never shortened or lost, and messages are sent again out of it, without acknowledgements.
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
    Remains,
    Restore,
    Store,
    Synced,
    send,
)


class Logged(Machine):
    """The rules above."""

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
    def recover(cls, remains: Sequence[Remains]) -> Plan:
        """The failed participant loads a checkpoint, and replays its log from there."""
        failed = next(who for who, own in enumerate(remains) if own.memory is None)
        checkpoints, log, _ = remains[failed]
        # A checkpoint that is ahead of the log lacks the messages of its last turns.
        base = next(each for each in reversed(checkpoints) if each.state.turns <= len(log))
        state = base.state
        for turn in log[state.turns :]:
            state = state.after(turn.message, None if turn.sends is None else turn.sends.target)
        handled = [(own.memory.state if own.memory else state).handled for own in remains]
        sent = (turn.sends for own in remains for turn in own.log if turn.sends is not None)
        again = [
            each
            for each in sent
            if failed in (each.source, each.target) and each.number > handled[each.target][each.source]
        ]
        return Plan({failed: Restore(base, state)}, again)

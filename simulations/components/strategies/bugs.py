"""Mutants: deliberately broken checkpointing strategies that the oracle must catch. Each replaces its base class."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from simulations.components.strategies.machines.aligned import Aligned
from simulations.components.strategies.machines.base import (
    Append,
    Block,
    Effects,
    Event,
    Handled,
    Machine,
    Plan,
    State,
    SurvivingState,
    Synced,
    send,
)
from simulations.components.strategies.machines.chandy_lamport import ChandyLamport
from simulations.components.strategies.machines.induced import Bcs, Hmnr, Knowledge
from simulations.components.strategies.machines.logged import Logged
from simulations.components.strategies.machines.uncoordinated import Uncoordinated


class _ForcedForgotten(Bcs):
    def _checkpoint(self, clock: object = None, *, forced: bool = False) -> Effects:
        return () if forced else super()._checkpoint(clock)


class _ClockIgnored(Hmnr):
    def _lowers_clock(self, piggyback: Knowledge) -> bool:
        return False


class _CycleIgnored(Hmnr):
    def _closes_cycle(self, piggyback: Knowledge) -> bool:
        return False


class _OrphanTaken(Uncoordinated):
    @staticmethod
    def _search(states: Sequence[Sequence[State]]) -> list[int]:
        return [len(history) - 1 for history in states]


def _one_older(remains: Sequence[SurvivingState]) -> list[SurvivingState]:
    """Hide the failed participant's newest checkpoint, unless it is the only one."""
    return [
        node if node.memory else node._replace(checkpoints=node.checkpoints[:-1] or node.checkpoints)
        for node in remains
    ]


class _LineTooOld(Uncoordinated):
    @classmethod
    def recover(cls, remains: Sequence[SurvivingState]) -> Plan:
        return super().recover(_one_older(remains))


class _EpochTooOld(Aligned):
    @classmethod
    def recover(cls, remains: Sequence[SurvivingState]) -> Plan:
        return super().recover(_one_older(remains))


class _NeverBlocks(Aligned):
    def step(self, event: Event, now: float) -> Effects:
        return tuple(effect for effect in super().step(event, now) if not isinstance(effect, Block))


class _ChannelsDropped(ChandyLamport):
    @classmethod
    def recover(cls, remains: Sequence[SurvivingState]) -> Plan:
        return super().recover(remains)._replace(messages=[])


class _ResentTwice(Logged):
    @classmethod
    def recover(cls, remains: Sequence[SurvivingState]) -> Plan:
        line, messages = super().recover(remains)
        return Plan(line, messages + messages[-1:])


class _SentBeforeSync(Logged):
    def step(self, event: Event, now: float) -> Effects:
        if isinstance(event, Handled):
            return (Append(event), *send(event.sends))
        return () if isinstance(event, Synced) else super().step(event, now)


class _ReplayedBackwards(Logged):
    @classmethod
    def recover(cls, remains: Sequence[SurvivingState]) -> Plan:
        return super().recover([node._replace(log=node.log[::-1]) for node in remains])


BUGS: Final[dict[str, type[Machine]]] = {
    "forced-forgotten": _ForcedForgotten,
    "hmnr-clock-ignored": _ClockIgnored,
    "hmnr-cycle-ignored": _CycleIgnored,
    "orphan-taken": _OrphanTaken,
    "line-too-old": _LineTooOld,
    "epoch-too-old": _EpochTooOld,
    "never-blocks": _NeverBlocks,
    "channels-dropped": _ChannelsDropped,
    "resent-twice": _ResentTwice,
    "sent-before-sync": _SentBeforeSync,
    "replayed-backwards": _ReplayedBackwards,
}

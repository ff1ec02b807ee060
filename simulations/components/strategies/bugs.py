"""Planted bugs, by which the oracles are judged. Each takes the place of the strategy from which it derives."""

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
    Remains,
    State,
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
    def _lowers_clock(self, told: Knowledge) -> bool:
        return False


class _CycleIgnored(Hmnr):
    def _closes_cycle(self, told: Knowledge) -> bool:
        return False


class _OrphanTaken(Uncoordinated):
    @staticmethod
    def _search(states: Sequence[Sequence[State]]) -> list[int]:
        return [len(own) - 1 for own in states]


def _one_older(remains: Sequence[Remains]) -> list[Remains]:
    return [own if own.memory else own._replace(checkpoints=own.checkpoints[:-1] or own.checkpoints) for own in remains]


class _LineTooOld(Uncoordinated):
    @classmethod
    def recover(cls, remains: Sequence[Remains]) -> Plan:
        return super().recover(_one_older(remains))


class _EpochTooOld(Aligned):
    @classmethod
    def recover(cls, remains: Sequence[Remains]) -> Plan:
        return super().recover(_one_older(remains))


class _NeverBlocks(Aligned):
    def step(self, event: Event, now: float) -> Effects:
        return tuple(each for each in super().step(event, now) if not isinstance(each, Block))


class _ChannelsDropped(ChandyLamport):
    @classmethod
    def recover(cls, remains: Sequence[Remains]) -> Plan:
        return super().recover(remains)._replace(messages=[])


class _ResentTwice(Logged):
    @classmethod
    def recover(cls, remains: Sequence[Remains]) -> Plan:
        line, messages = super().recover(remains)
        return Plan(line, messages + messages[-1:])


class _SentBeforeSync(Logged):
    def step(self, event: Event, now: float) -> Effects:
        if isinstance(event, Handled):
            return (Append(event), *send(event.sends))
        return () if isinstance(event, Synced) else super().step(event, now)


class _ReplayedBackwards(Logged):
    @classmethod
    def recover(cls, remains: Sequence[Remains]) -> Plan:
        return super().recover([own._replace(log=own.log[::-1]) for own in remains])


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

"""Mutants of the rules that keep an unreachable host, or one of another release, from doing harm."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def admitted_unreached(patcher: Patcher) -> None:
    """The leader takes a failed attempt to reach a newcomer for a success."""
    from msgspec.structs import replace

    from coordinator.leader.reachability import Reachability

    patcher.method(
        Reachability,
        "answered",
        lambda answered: lambda self, lease, message: answered(self, lease, replace(message, problem="")),
    )


def other_release_replaced(patcher: Patcher) -> None:
    """The lease of a running member ends, because it cannot register."""
    from coordinator.leader.members import Members

    patcher.method(Members, "_keeps_member_of_other_release", lambda _: lambda _self, _message, _now: False)


def cut_off_never_evicted(patcher: Patcher) -> None:
    """The leader waits for a handover that no channel can carry."""
    from coordinator.leader.reachability import Reachability

    patcher.method(Reachability, "_is_cut_off", lambda _: lambda _self, _record: False)

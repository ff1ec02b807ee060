"""Mutants of the rules that keep a stray host, or an outage of all hosts, from doing harm."""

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


def wait_runs_without_hosts(patcher: Patcher) -> None:
    """The wait for a takeover passes during the outage, so the first host that returns takes everything."""
    from coordinator.leader.rollbacks import Rollbacks

    def keep_waiting(self: Rollbacks, _agents: object, _kinds: object) -> None:
        self._takers = frozenset({0})

    patcher.method(Rollbacks, "_update_takers", lambda _: keep_waiting)


def other_broker_admitted(patcher: Patcher) -> None:
    """No member is asked for an echo."""
    _skip_check(patcher, "_start_echo_check")


def other_transport_admitted(patcher: Patcher) -> None:
    """Transports are not compared."""
    _skip_check(patcher, "_other_transport")


def other_store_admitted(patcher: Patcher) -> None:
    """The leader does not look for a newcomer's mark."""
    _skip_check(patcher, "_other_store")


def _skip_check(patcher: Patcher, method: str) -> None:
    from coordinator.leader.reachability import Reachability

    patcher.method(Reachability, method, lambda _: lambda *_arguments: "")

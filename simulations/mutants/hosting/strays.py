"""Mutants of the rules that keep a stray host, or an outage of all hosts, from doing harm."""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("admitted-unreached", caught_by="I160", blind=False, workload="strays")
def admitted_unreached(patcher: Patcher) -> None:
    """A host joins that no peer has reached.

    The leader takes a failed attempt to reach a newcomer for a success.
    """
    from msgspec.structs import replace

    from coordinator.leader.reachability import Reachability

    patcher.method(
        Reachability,
        "answered",
        lambda answered: lambda self, lease, message: answered(self, lease, replace(message, problem="")),
    )


@mutant("other-release-replaced", caught_by="I161", blind=False, workload="strays")
def other_release_replaced(patcher: Patcher) -> None:
    """A running member of another release is declared lost.

    The lease of a running member ends, because it cannot register.
    """
    from coordinator.leader.members import Members

    patcher.method(Members, "_keeps_member_of_other_release", lambda _: lambda _self, _message, _now: False)


@mutant("cut-off-never-evicted", caught_by="I162", blind=False, workload="strays")
def cut_off_never_evicted(patcher: Patcher) -> None:
    """A host without peers cannot be drained.

    The leader waits for a handover that no channel can carry.
    """
    from coordinator.leader.reachability import Reachability

    patcher.method(Reachability, "_is_cut_off", lambda _: lambda _self, _record: False)


@mutant("wait-runs-without-hosts", caught_by="I163", blind=False, workload="outages")
def wait_runs_without_hosts(patcher: Patcher) -> None:
    """The wait for a takeover passes while all hosts are down."""
    from coordinator.leader.rollbacks import Rollbacks

    def keep_waiting(self: Rollbacks, _agents: object, _kinds: object) -> None:
        self._takers = frozenset({0})

    patcher.method(Rollbacks, "_update_takers", lambda _: keep_waiting)


@mutant("other-broker-admitted", caught_by="I164", blind=False, workload="misfits")
def other_broker_admitted(patcher: Patcher) -> None:
    """A host with another broker joins.

    No member is asked for an echo.
    """
    _skip_check(patcher, "_start_echo_check")


@mutant("other-transport-admitted", caught_by="I164", blind=False, workload="misfits")
def other_transport_admitted(patcher: Patcher) -> None:
    """A host with another transport joins.

    Transports are not compared.
    """
    _skip_check(patcher, "_other_transport")


@mutant("other-store-admitted", caught_by="I164", blind=False, workload="misfits")
def other_store_admitted(patcher: Patcher) -> None:
    """A host with another store joins.

    The leader does not look for a newcomer's mark.
    """
    _skip_check(patcher, "_other_store")


def _skip_check(patcher: Patcher, method: str) -> None:
    from coordinator.leader.reachability import Reachability

    patcher.method(Reachability, method, lambda _: lambda *_arguments: "")

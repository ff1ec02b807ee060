"""The options and faults that several mutants need in order to have an effect.

A constant of type `dict[str, Any]` holds keyword arguments of `mutant`. Each other constant is a value for `world`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from simulations.options import Fault
from simulations.world.event_queue import MS, SECOND

ELSEWHERE: Final[dict[str, Any]] = {"blind": False, "recovery": True, "elsewhere": True}
LONG_TURNS: Final[dict[str, Any]] = {"blind": False, "workload": "long-turns"}
SAME_WAY: Final[dict[str, Any]] = {"blind": False, "workload": "same-way"}
NO_SCRIPTS: Final = {"scripts": "none"}
"""For a bug in the rules that match records. A script would hold the turn first."""
CANCELS: Final[dict[str, Any]] = {"blind": False, "workload": "cancels"}
ANY_ORDER: Final[dict[str, Any]] = {"blind": False, "workload": "any-order"}
SUB_AGENTS: Final[dict[str, Any]] = {"blind": False, "workload": "sub-agents"}
FLEET: Final[dict[str, Any]] = {"blind": False, "workload": "fleet"}
ONE_URL: Final[dict[str, Any]] = {"blind": False, "workload": "one-url"}
RULES: Final[dict[str, Any]] = {"blind": False, "workload": "rules"}
CUT_OFF: Final[dict[str, Any]] = {"blind": False, "cut_off": True}
API: Final = {"api": True, "listens": True, "broker": False, "namesake": False}
STRAIGHT: Final[dict[str, Any]] = {**CUT_OFF, "world": API}
CALLS: Final[dict[str, Any]] = {"blind": False, "recovery": True, "workload": "calls"}
SHARDS: Final[dict[str, Any]] = {**CALLS, "deploys": True, "workload": "customers"}
SLEEP: Final[dict[str, Any]] = {**SHARDS, "workload": "guests"}
WAITERS: Final[dict[str, Any]] = {"blind": False, "workload": "waiters"}
ROTA: Final[dict[str, Any]] = {**SHARDS, "workload": "rota"}
BACKLOG: Final[dict[str, Any]] = {"blind": False, "workload": "backlog"}
FAILING: Final[dict[str, Any]] = {"blind": False, "recovery": True, "workload": "failing"}
OUTSIDE: Final[dict[str, Any]] = {"blind": False, "recovery": True, "workload": "orders"}
OFFLINE: Final[dict[str, Any]] = {
    "blind": False,
    "workload": "growth",
    "faults": (),
    "world": {
        "offline": True,
        "nodes": 2,
        "coordinators": 1,
        "disk": False,
        "faults_ns": 2 * SECOND,
        "interval_ns": 500 * MS,
    },
}
TURNS: Final[dict[str, Any]] = {"recovery": True, "turns": True}

SMALL: Final = {"nodes": 3, "topology": "mesh", "faults_ns": 4 * SECOND, "interval_ns": 300 * MS, "store_ns": 5 * MS}
"""A small cluster in which epochs commit during the fault phase."""
BUSY: Final = {
    **SMALL,
    "workload": "bank",
    "tick_ns": 60 * MS,
    "burst": 3,
    "latency_ns": 5 * MS,
    "jitter_ns": 40 * MS,
}
"""Like `SMALL`, with messages in flight at most cuts."""
BRIEF: Final = {**SMALL, "workload": "bank", "nodes": 2, "coordinators": 1, "tick_ns": 200 * MS, "faults_ns": MS}
"""A minimal cluster, for bugs that a component check after the run finds."""
READER: Final[dict[str, Any]] = {"faults": (), "world": {**BRIEF, "reader": True}}
MQTT: Final[dict[str, Any]] = {"faults": (), "world": {**BRIEF, "transports": True, "broker": True}}
WEBSOCKET: Final[dict[str, Any]] = {"faults": (), "world": {**BRIEF, "transports": True, "broker": False}}
SEALED: Final[dict[str, Any]] = {"faults": (), "world": {**BUSY, "sealed": True, "faults_ns": 2 * SECOND}}
OVERLAPPING: Final = {**BUSY, "max_concurrent": 3, "interval_ns": 20 * MS, "pause_ns": 0, "faults_ns": 2 * SECOND}
"""Each epoch starts while the previous one is still recording channels."""
SELDOM: Final = {
    **SMALL,
    "workload": "hot-spot",
    "tick_ns": 2 * SECOND,
    "latency_ns": 40 * MS,
    "faults_ns": 9 * SECOND,
}
"""Jobs are rare, so one can be in flight to a participant whose state has not changed."""
SLOW: Final = {"interval_ns": 3 * SECOND, "max_concurrent": 1, "tick_ns": SECOND, "burst": 1, "deep": False}
"""For bugs that show only when minutes have passed: little happens in them, so the run is short."""
PAIR: Final = {**SMALL, "nodes": 2, "coordinators": 1, "spares": 0, "by_hand": False, "disk": False, "deep": False}
"""Two participants that recover without an operator."""
BANK_PAIR: Final = {**PAIR, "workload": "bank", "tick_ns": 100 * MS, "burst": 2, "interval_ns": SECOND}
"""Like `PAIR`, with many turns between two epochs."""
MANY_JOBS: Final = {"faults_ns": 20 * SECOND, "interval_ns": 3 * SECOND, "by_hand": False}
"""A long run, for bugs that only a rare kind of job exposes."""


def repeated(
    kind: str, times_ms: Iterable[int], *, for_ms: int = 50, who: str = "", point: str = "", nth: int = 1
) -> tuple[Fault, ...]:
    """Return the same fault at each of these times."""
    return tuple(Fault(kind=kind, at_ns=at * MS, for_ns=for_ms * MS, who=who, point=point, nth=nth) for at in times_ms)

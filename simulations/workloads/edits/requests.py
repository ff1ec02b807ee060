"""The oracle of exact replay (I103). It compares what the runs of one turn ask for, as the program itself reports it.

- A run has no side effect, and does not end, unless it has asked for all that preceded an earlier side effect.
- A run is held only if it asks for something else than an earlier run at the same place. So unchanged code is never
  held, and neither is an edit ahead of the run, inside a step or outside the function.
- A held run binds nobody, so the release before it continues.
- ``cleancut check`` has reported each hold as a problem.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from protocol import checks
from simulations.world.event_queue import MS, SECOND
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from participant import Context
    from simulations.cluster.cluster import SimulatedCluster

EXACT_INVARIANT: Final = "I103"
END: Final = "the end"
"""The last request of a lane."""
TASKS: Final = "tasks"
"""Stands for the start of tasks. It is no request, since each task has its own order."""
_RESTART_NS: Final = 30 * SECOND


class _Request(NamedTuple):
    what: str
    """Differs only if the name, the arguments or the length do. The script must notice that."""
    bound: str
    """What a step has in ``self`` or a closure. Other rules compare that, so a difference may or may not hold."""


_Lanes = dict[str, list[_Request]]


@dataclass
class Requests:
    """What the runs of one turn have asked for. No crash or rollback affects it."""

    violations: list[Violation] = field(default_factory=list)
    is_held: bool = False
    """Whether the latest run was held."""
    verdict: str = ""
    """What ``cleancut check`` has said of the running release, if it has run."""
    exit: str = ""
    """An operator's acknowledged decision (`simulations.workloads.edits.exits`)."""
    _agent: str = ""
    _has_script: bool = False
    _latest: _Lanes = field(default_factory=dict)
    _earlier: list[_Lanes] = field(default_factory=list)
    """The runs that may have been recorded."""
    _past: dict[str, list[str]] = field(default_factory=dict)
    """The requests that have certainly been recorded, because a side effect has followed them."""

    def run_begins(self, ctx: Context) -> None:
        """Record that the handler starts from the top."""
        if self.exit == "end":
            self.report("runs, although an operator has ended its turn")
        if self._has_script and not self.is_held:
            self._earlier.append(self._latest)
        self._agent = ctx.self_id
        self._has_script = ctx.has_script
        self._latest = {}
        self.is_held = False
        if not self._has_script:
            self.release_past()

    def release_past(self) -> None:
        """Record that the next run may rightly take another path."""
        self._past = {}

    def ask(self, what: str, lane: str = "", *, bound: str = "") -> None:
        """Record a request."""
        self._latest.setdefault(lane, []).append(_Request(what, bound))

    def _asked(self, lane: str) -> list[str]:
        return [request.what for request in self._latest.get(lane, ()) if request.what != TASKS]

    def act(self, lane: str = "") -> None:
        """Check a run that has a new side effect in this lane. All that has led to it binds later runs."""
        self.check_past()
        if self._has_script:
            self._past.update({"": self._asked(""), lane: self._asked(lane)})

    def wait(self) -> None:
        """Check a run that is durably at a wait. That binds like a side effect, unless it is still replaying."""
        asked = self._asked("")
        if asked != self._past.get("", [])[: len(asked)]:
            self.act()

    def check_past(self) -> None:
        """Check a run that does something new, or has ended."""
        if not self._has_script:
            self._earlier.clear()  # a run without a script has continued, perhaps on another path
            return
        for name, past in self._past.items():
            asked = self._asked(name)
            if asked[: len(past)] != past:
                self.report(f"continues after {asked}, although an earlier run has acted after {past}")

    @property
    def has_departed(self) -> bool:
        """Whether the latest run has asked for something else than an earlier one."""
        return any(
            asked != recorded
            for earlier in self._earlier
            for lane, requests in self._latest.items()
            for asked, recorded in zip(requests, earlier.get(lane, ()), strict=False)
        )

    def held(self, reason: str) -> None:
        """Check a hold."""
        self.is_held = True
        if self.exit == "accept":
            self.report(f"is held, although an operator has accepted its code: {reason}")
        if not self.has_departed:
            self.report(f"is held, although it has only asked for {self._asked('')} again: {reason}")
        if self.verdict not in {"", "problem"}:
            self.report(f"is held, but `cleancut check` has said {self.verdict}: {reason}")

    def report(self, text: str) -> None:
        """Keep a violation."""
        self.violations.append(Violation(EXACT_INVARIANT, f"{self._agent} {text}"))


def is_exact_hold(reason: str) -> bool:
    """Whether the script has held a turn. A stop for any other reason is subject to the rules that match records."""
    return checks.EXACT_REPLAY.name in reason


def redeploy(cluster: SimulatedCluster) -> None:
    """Restart each participant gracefully, one after the other, as an operator does who rolls a deploy back."""
    cluster.probes.hit("exact.rolled_back")
    for name in list(cluster.processes):
        _restart(cluster, name)


def _restart(cluster: SimulatedCluster, name: str) -> None:
    old = cluster.processes[name]
    deadline = cluster.world.now + _RESTART_NS
    while cluster.world.now < deadline and (cluster.processes[name] is old or not cluster.processes[name].member):
        if cluster.processes[name] is old:
            cluster.deploy(name, 50 * MS)
        cluster.world.run(cluster.world.now + 100 * MS)

"""I47: an order to cancel holds, and hits nothing else. The evidence is what users, handlers and tools have seen.

* A job that an acknowledged order has hit never ends as done. A run of it that begins later calls tools only to tidy up.
* A job that no order can have meant is never cancelled, and is done in the end.
* A handler that has booked, and that tidies up, refunds if its job is not done. Each effect happens once.
* What a job has committed before it booked stays.
* A run that sees the cancellation has come to a booking that has happened, and has its result if a later call rests on that.
* The model gives no answer to a run that has seen the cancellation.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import TYPE_CHECKING, Final

from simulations.world.prng import stream
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Mapping

    from simulations.cluster.cluster import SimulatedCluster

BEGUN: Final = "begun"
DONE: Final = "done"
TIDIED: Final = "tidied"


class Booking(IntEnum):
    """How far a job's booking is."""

    NONE = 0
    BEGUN = 1
    ENDED = 2


@dataclass(slots=True)
class Job:
    """What is known of one input."""

    agent: str
    tidies: bool
    commits: bool
    acknowledged: bool = False
    meant: bool = False
    """Some order may have named it."""
    hit: bool = False
    """An order has named it, and was acknowledged."""


@dataclass(slots=True)
class JobRun:
    """One run of a job's handler."""

    name: str
    late: bool
    """It began when the job was hit already."""
    cancelled: bool = False
    knows: Booking = Booking.NONE
    insures: bool = False
    """It has come to the call that runs beside the booking."""
    in_doubt: bool = False
    """It has come to a tool that cannot be called again, and so knows that it cannot tell what that has done."""


class CancelJudge:
    """The judge of one simulated run."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._random = stream(cluster.options.seed, "cancel judge")
        self._tokens: dict[str, str] = {}
        """Effect -> the token with which it has happened."""
        self.jobs: dict[str, Job] = {}

    def note(self, kind: str, text: str) -> None:
        """Write into the trace."""
        self._cluster.trace.note(self._cluster.world.now, "cancels", kind, text)

    def may_mean(self, agent: str) -> list[Job]:
        """An order without a token is given. It may mean any job so far. Returns those that no other order may have meant."""
        found = [job for job in self.jobs.values() if job.agent == agent and not job.meant]
        for job in found:
            job.meant = True
        return found

    def hit(self, name: str) -> None:
        """An order is acknowledged, and has found this job."""
        self.note("Hit", name)
        self._cluster.probes.hit("cancel.hit")
        self.jobs[name].meant = self.jobs[name].hit = True

    def begins(self, name: str) -> JobRun:
        """A handler begins."""
        self.note("Runs", name)
        run = JobRun(name, late=name in self.jobs and self.jobs[name].hit)
        if run.late:
            self._cluster.probes.hit("cancel.runs_again")
        return run

    def cancelled(self, run: JobRun) -> None:
        """A handler has seen the cancellation."""
        self.note("Cancelled", run.name)
        run.cancelled = True
        self.expect(self.jobs[run.name].meant, f"{run.name} is cancelled, and no order has meant it")

    def check_knowledge(self, run: JobRun) -> None:
        """A handler that notes what it has seen is about to tidy up."""
        if run.in_doubt:
            return
        self.expect(run.insures or f"insure {run.name}" not in self._tokens, f"{run.name} forgets that it has insured")
        for tool, least in (("book", Booking.BEGUN), ("model", Booking.ENDED), ("send", Booking.ENDED)):
            if f"{tool} {run.name}" in self._tokens:
                self.expect(
                    run.knows >= least, f"{run.name} has called {tool}, and takes its booking for {run.knows.name}"
                )

    def called(self, run: JobRun, tool: str, token: str) -> None:
        """A run calls a tool."""
        self.note("Tool", f"{tool} {run.name} {token}")
        self.expect(tool == "refund" or not run.late, f"{run.name} was cancelled, comes back, and calls {tool}")
        first = self._tokens.setdefault(f"{tool} {run.name}", token)
        self.expect(tool == "model" or first == token, f"{tool} of {run.name} happens as {first} and as {token}")

    def check_end(self, ends: Mapping[str, str]) -> None:
        """Judge how the jobs have ended, by the states of their agents.

        Raises:
            Violation: I47.
        """
        for name, job in self.jobs.items():
            end, problem = ends.get(name), ""
            if job.hit and end == DONE:
                problem = "was cancelled, and is done"
            elif job.acknowledged and not job.meant and end != DONE:
                problem = "is not done, and no order has meant it"
            elif job.tidies and f"book {name}" in self._tokens and end in {None, BEGUN}:
                problem = "has booked, and is cancelled without its refund"
            elif job.commits and f"book {name}" in self._tokens and end is None:
                problem = "has lost what it had committed"
            elif (f"refund {name}" in self._tokens) != (end == TIDIED):
                problem = f"has ended as {end}, which does not fit its refunds"
            if problem:
                raise Violation("I47", f"{name} {problem}")

    def expect(self, holds: bool, text: str) -> None:  # noqa: FBT001 - a condition
        """End the run if it does not hold. An exception here would only fail a turn or a step."""
        if not holds:
            world = self._cluster.world
            world.at(world.now, self._random, _fail, Violation("I47", text))


def _fail(violation: Violation) -> None:
    raise violation

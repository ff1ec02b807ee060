"""Checks that a cancellation is durable and affects only its target (invariant I47).

Each job is one input whose handler books something, and may refund it as cleanup when cancelled. The evidence is what
users, handlers and tools observed.

* A job whose cancellation was acknowledged completes only with side effects that it had begun. Later runs of it call
  tools only to clean up, and so does a run that comes to its last step afterwards.
* A job that no request can have targeted is never cancelled, and eventually completes.
* A handler with cleanup code refunds its booking if the job does not complete. Each effect happens once.
* What a job committed before booking is kept.
* A run that sees the cancellation has reached any booking that was made, and has its result if a later call depends on
  it.
* The model does not answer a run that has seen the cancellation.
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
CLEANED_UP: Final = "tidied"


class Booking(IntEnum):
    """The progress of a job's booking."""

    NONE = 0
    BEGUN = 1
    ENDED = 2


@dataclass(slots=True)
class Job:
    """One input, whether its handler cleans up and commits, and its cancellation status."""

    agent: str
    cleans_up: bool
    commits: bool
    acknowledged: bool = False
    targeted: bool = False
    """A cancellation request may have targeted it."""
    hit: bool = False
    """A cancellation request matched it and was acknowledged."""
    has_acted: bool = False
    """The function of a step that is not repeatable has been called."""


@dataclass(slots=True)
class JobRun:
    """One run of a job's handler."""

    name: str
    late: bool
    """The run started, or came to its last step, after the job's cancellation was acknowledged."""
    cancelled: bool = False
    knows: Booking = Booking.NONE
    insures: bool = False
    """The run has reached the `insure` call, which is concurrent with the booking."""
    in_doubt: bool = False
    """The run has reached a non-repeatable tool whose outcome is unknown."""


class CancelOracle:
    """Checks the cancellations of one run."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._random = stream(cluster.options.seed, "cancel judge")
        self._tokens: dict[str, str] = {}
        """Effect -> the id of the step that performed it."""
        self.jobs: dict[str, Job] = {}

    def note(self, kind: str, text: str) -> None:
        """Write into the trace."""
        self._cluster.trace.note(self._cluster.world.now, "cancels", kind, text)

    def target_all(self, agent: str) -> list[Job]:
        """Record a request that names no job, and so may cancel any of the agent's. Return the newly targeted jobs."""
        untargeted = [job for job in self.jobs.values() if job.agent == agent and not job.targeted]
        for job in untargeted:
            job.targeted = True
        return untargeted

    def hit(self, name: str) -> None:
        """Record that an acknowledged cancellation matched this job."""
        self.note("Hit", name)
        self._cluster.probes.hit("cancel.hit")
        self.jobs[name].targeted = self.jobs[name].hit = True

    def begins(self, name: str) -> JobRun:
        """Record the start of a handler run."""
        self.note("Runs", name)
        run = JobRun(name, late=name in self.jobs and self.jobs[name].hit)
        if run.late:
            self._cluster.probes.hit("cancel.runs_again")
        return run

    def comes_to_last_step(self, run: JobRun) -> None:
        """Record that a run is about to take the step that completes its job."""
        run.late = run.late or self.jobs[run.name].hit

    def cancelled(self, run: JobRun) -> None:
        """Check that a cancellation seen by a handler was requested."""
        self.note("Cancelled", run.name)
        run.cancelled = True
        self.expect(self.jobs[run.name].targeted, f"{run.name} is cancelled, but no request targeted it")

    def check_knowledge(self, run: JobRun) -> None:
        """Before cleanup, check that the handler knows about the effects that its job has had."""
        if run.in_doubt:
            return
        self.expect(run.insures or f"insure {run.name}" not in self._tokens, f"{run.name} forgets that it has insured")
        for tool, least in (("book", Booking.BEGUN), ("model", Booking.ENDED), ("send", Booking.ENDED)):
            if f"{tool} {run.name}" in self._tokens:
                self.expect(
                    run.knows >= least, f"{run.name} has called {tool}, and takes its booking for {run.knows.name}"
                )

    def called(self, run: JobRun, tool: str, token: str) -> None:
        """Check a tool call."""
        self.note("Tool", f"{tool} {run.name} {token}")
        self.expect(tool == "refund" or not run.late, f"{run.name} was cancelled, comes back, and calls {tool}")
        if tool != "model" and run.name in self.jobs:
            self.jobs[run.name].has_acted = True
        first = self._tokens.setdefault(f"{tool} {run.name}", token)
        self.expect(tool == "model" or first == token, f"{tool} of {run.name} happens as {first} and as {token}")

    def check_end(self, ends: Mapping[str, str]) -> None:
        """Check how the jobs have ended, by the states of their agents.

        Raises:
            Violation: I47.
        """
        for name, job in self.jobs.items():
            outcome = ends.get(name)
            problem = ""
            if job.hit and outcome == DONE and not job.has_acted:
                problem = "was cancelled before any side effect, and is done"
            elif job.acknowledged and not job.targeted and outcome != DONE:
                problem = "is not done, although it was never cancelled"
            elif job.cleans_up and f"book {name}" in self._tokens and outcome in {None, BEGUN}:
                problem = "has booked, and is cancelled without its refund"
            elif job.commits and f"book {name}" in self._tokens and outcome is None:
                problem = "has lost what it had committed"
            elif (f"refund {name}" in self._tokens) != (outcome == CLEANED_UP):
                problem = f"has ended as {outcome}, which does not fit its refunds"
            if problem:
                raise Violation("I47", f"{name} {problem}")

    def expect(self, holds: bool, text: str) -> None:  # noqa: FBT001 - a condition
        """Schedule a violation unless the condition holds. Raising here would only fail a turn or a step."""
        if not holds:
            world = self._cluster.world
            world.at(world.now, self._random, _fail, Violation("I47", text))


def _fail(violation: Violation) -> None:
    raise violation

"""Generates a seed's script: the jobs, failures and timers that every checkpointing strategy is run against.

A job is an external input that travels between participants, one turn per hop. Times are in seconds.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from itertools import accumulate
from typing import Final, NamedTuple

from simulations.components.strategies.traffic import Traffic
from simulations.world.prng import Prng, stream

FAILURES: Final = 4
"""Failures per run."""
_CALM_INTERVALS: Final = 3
"""Checkpoint intervals before the first failure, so that every run measures the failure-free overhead."""
_TURNS_PER_INTERVAL_MAX: Final = 250
"""For each participant, on average. Denser traffic is simulated in batches."""
_STEPS_PER_RUN: Final = 30_000
"""Target maximum of turns, markers and checkpoints per run. All strategies together then take a few seconds."""


class Costs(NamedTuple):
    """The cost model shared by all strategies. `docs/reference/strategies.md` gives the sources of the numbers."""

    network: float = 0.001
    cut: float = 0.001
    store: float = 0.02
    sync: float = 0.0024
    restart: float = 0.5
    replay: float = 1 / 225_000
    encoded_per_second: float = 77e6
    stored_per_second: float = 100e6
    checkpoint_bytes: int = 1000


class Setup(NamedTuple):
    """All that a comparison depends on, besides its seeds."""

    traffic: Traffic
    interval: float = 10
    mtbf: float = 600
    """Mean time between failures in the whole cluster."""
    costs: Costs = Costs()

    @property
    def batch(self) -> int:
        """How many real turns one simulated turn stands for."""
        return math.ceil(self.traffic.rate * self.interval / len(self.traffic.members) / _TURNS_PER_INTERVAL_MAX)

    @property
    def simulated_mtbf(self) -> float:
        """`mtbf`, or less if a run would get too long."""
        traffic = self.traffic
        steps = traffic.rate / self.batch + (len(traffic.flows) + len(traffic.members)) / self.interval
        return min(self.mtbf, max(2 * self.interval, _STEPS_PER_RUN / steps / FAILURES))


class Hop(NamedTuple):
    """One turn of a job."""

    who: int
    seconds: float
    network: float
    """How long its message travels."""


class Job(NamedTuple):
    """An external input's arrival time, and the turns that it causes."""

    at: float
    hops: tuple[Hop, ...]


class Script(NamedTuple):
    """The events generated from one seed. Each list is sorted by time."""

    jobs: list[Job]
    failures: list[tuple[float, int]]
    timers: list[list[float]]
    """When checkpoints are due, for each participant. A coordinator uses those of the first one."""


def generate_script(setup: Setup, seed: int) -> Script:
    """Jobs and failures are Poisson processes. Timers begin at any phase and vary by a tenth."""
    count = len(setup.traffic.members)
    random = stream(seed, "failures")
    at = _CALM_INTERVALS * setup.interval
    failures = []
    for _ in range(FAILURES):
        at += _exponential(random, setup.simulated_mtbf)
        failures.append((at, random.below(count)))
    end = at + setup.interval
    timers = []
    for who in range(count):
        random = stream(seed, f"timer:{who}")
        times = [setup.interval * random.random()]
        while times[-1] < end:
            times.append(times[-1] + setup.interval * (0.9 + 0.2 * random.random()))
        timers.append(times)
    return Script(_generate_jobs(setup, stream(seed, "jobs"), end), failures, timers)


def _generate_jobs(setup: Setup, random: Prng, end: float) -> list[Job]:
    members = setup.traffic.members
    batch = setup.batch
    targets = setup.traffic.topology().targets
    inputs = [member.rate for member in members]
    rates: list[list[float]] = [[] for _ in members]
    for source, target, rate in setup.traffic.flows:
        inputs[target] -= rate
        rates[source].append(rate)
    sums = [list(accumulate(outgoing)) for outgoing in rates]

    def route(who: int) -> tuple[Hop, ...]:
        hops = []
        while True:
            seconds = members[who].turn_seconds * batch * (0.5 + random.random())
            hops.append(Hop(who, seconds, setup.costs.network * (0.5 + random.random())))
            chosen = bisect_right(sums[who], random.random() * members[who].rate)
            if chosen == len(targets[who]):
                return tuple(hops)
            who = targets[who][chosen]

    jobs = []
    for who, rate in enumerate(inputs):
        at = 0.0
        while rate > 0 and (at := at + _exponential(random, batch / rate)) < end:
            jobs.append(Job(at, route(who)))
    return sorted(jobs)


def _exponential(random: Prng, mean: float) -> float:
    return -mean * math.log(1 - random.random())

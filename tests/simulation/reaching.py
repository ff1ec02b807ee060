"""Runs only as many seeds as it takes to reach some rare states. Sweeps run more."""

from simulations.run import run
from simulations.sweeps.seeds import generate_run


def run_until_reached(workload, wanted, *, seeds):
    """Run seeds, which must pass, until all `wanted` probes were hit and all `wanted` kinds of fault have fired."""
    unreached = set(wanted)
    for seed in seeds:
        outcome = run(generate_run(seed, workload=workload))
        assert outcome.ok, f"seed {seed}: {outcome.text}"
        unreached.difference_update(outcome.probes, outcome.fired)
        if not unreached:
            return
    raise AssertionError(f"no seed has reached {sorted(unreached)}")

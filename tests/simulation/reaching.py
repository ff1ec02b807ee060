"""Runs only as many seeds as it takes to reach some rare states. Sweeps run more."""

from simulations.run import run
from simulations.sweeps.seeds import generate_run


def run_until_reached(workload, wanted, *, seeds, scripts=None):
    """Run seeds, which must pass, until all `wanted` probes were hit and all `wanted` kinds of fault have fired.

    `scripts` replaces the option that each seed has chosen.
    """
    unreached = set(wanted)
    for seed in seeds:
        spec = generate_run(seed, workload=workload)
        spec.options.scripts = scripts or spec.options.scripts
        outcome = run(spec)
        assert outcome.ok, f"seed {seed}: {outcome.text}"
        unreached.difference_update(outcome.probes, outcome.fired)
        if not unreached:
            return
    raise AssertionError(f"no seed has reached {sorted(unreached)}")

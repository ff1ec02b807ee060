"""Generates the runs of `--workload mistakes`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.faults.edits import generate_edits

if TYPE_CHECKING:
    from simulations.options import Run


def generate_mistakes(seed: int) -> Run:
    """Use the hosts, crashes, deploys and rollbacks of `edits`."""
    run = generate_edits(seed)
    run.options.workload = "mistakes"
    return run

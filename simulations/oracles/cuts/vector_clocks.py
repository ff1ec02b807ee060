"""Checks a cut with vector clocks: VC_p[q] <= VC_q[q] for all participants p and q (invariant I3).

The clocks tick at turns and deliveries and travel with messages in the ground truth; no position of a channel is used.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.oracles.cuts.channel_states import cuts_of
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from protocol.epochs.manifest import Manifest
    from simulations.oracles.ground_truth import GroundTruth


def check_vector_clocks(truth: GroundTruth, manifest: Manifest) -> None:
    """Check one manifest.

    Raises:
        Violation: I3.
    """
    cuts = cuts_of(truth, manifest)
    for name, cut in cuts.items():
        for other, other_cut in cuts.items():
            observed = cut.clock.get(other_cut.line, 0)
            recorded = other_cut.clock.get(other_cut.line, 0)
            if observed > recorded:
                raise Violation(
                    "I3",
                    f"epoch {manifest.epoch}: {name} knows moment {observed} of {other}, which recorded at {recorded}",
                )

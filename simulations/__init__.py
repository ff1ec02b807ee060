"""Deterministic simulation of Cleancut clusters under seeded faults, and tools that run real local clusters.

Public names are imported when first used. `protocol.lazy` says how to add one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.hidden import require_package as _require_package
from protocol.lazy import lazy_exports

_require_package("coordinator", "certificate_expiry")

if TYPE_CHECKING:
    # isort: off
    from simulations.user_agents.simulate import Simulated as Simulated, simulate as simulate
    from simulations.user_agents.workload import Cut as Cut
else:
    __getattr__, __dir__, __all__ = lazy_exports(
        __name__,
        {
            "simulations.user_agents.simulate": ("Simulated", "simulate"),
            "simulations.user_agents.workload": ("Cut",),
        },
    )

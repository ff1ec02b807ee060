"""An in-memory cluster, a fake model and chosen faults, for testing your own agents."""

from __future__ import annotations

from typing import TYPE_CHECKING

import participant.testing as _testing
from protocol.lazy import lazy_exports

if TYPE_CHECKING:
    # isort: off
    from participant.testing import *  # noqa: F403
    from participant.testing.model import ModelCall as ModelCall, StandInModel as StandInModel
    from simulations.user_agents.scenario import Fault as Fault
else:
    __getattr__, __dir__, __all__ = lazy_exports(
        __name__,
        {
            "participant.testing": _testing.__all__,
            "participant.testing.model": ("ModelCall", "StandInModel"),
            "simulations.user_agents.scenario": ("Fault",),
        },
    )

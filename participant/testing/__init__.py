"""A whole cluster in memory, for tests of your own agents."""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.lazy import lazy_exports

if TYPE_CHECKING:
    # isort: off
    from participant.testing.cluster import SECRET as SECRET, Cluster as Cluster, EpochView as EpochView
    from participant.testing.clock import ManualClock as ManualClock
    from participant.testing.moment import Moment as Moment
    from participant.testing.stand_ins import RUN as RUN
else:
    __getattr__, __dir__, __all__ = lazy_exports(
        __name__,
        {
            "participant.testing.cluster": ("SECRET", "Cluster", "EpochView"),
            "participant.testing.clock": ("ManualClock",),
            "participant.testing.moment": ("Moment",),
            "participant.testing.stand_ins": ("RUN",),
        },
    )

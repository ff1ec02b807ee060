"""An in-memory cluster and a fake model, for testing your own agents."""

from __future__ import annotations

from typing import TYPE_CHECKING

import participant.testing as _testing
from protocol.lazy import lazy_exports

if TYPE_CHECKING:
    # isort: off
    from participant.testing import *  # noqa: F403
    from participant.testing.model import ModelCall as ModelCall, StandInModel as StandInModel
else:
    __getattr__, __dir__, __all__ = lazy_exports(
        __name__, {"participant.testing": _testing.__all__, "participant.testing.model": ("ModelCall", "StandInModel")}
    )

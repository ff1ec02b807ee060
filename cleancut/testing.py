"""A whole cluster in memory, for tests of your own agents."""

from __future__ import annotations

from typing import TYPE_CHECKING

import participant.testing as _testing
from protocol.lazy import lazy_exports

if TYPE_CHECKING:
    from participant.testing import *  # noqa: F403
else:
    __getattr__, __dir__, __all__ = lazy_exports(__name__, {"participant.testing": _testing.__all__})

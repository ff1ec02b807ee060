"""Sinks: external destinations that accept each output once, such as files, tables and HTTP services."""

from __future__ import annotations

from typing import TYPE_CHECKING

import participant.sinks as _sinks
from protocol.lazy import lazy_exports

if TYPE_CHECKING:
    from participant.sinks import *  # noqa: F403
else:
    __getattr__, __dir__, __all__ = lazy_exports(__name__, {"participant.sinks": _sinks.__all__})

"""Stateful AI agents that survive crashes and deploys, built on consistent global snapshots.

::

    from cleancut import Agent, Context, Participant, handler, value

This package exports agents, participants, errors, stores, epoch readers and `simulate`. `cleancut.sinks` has the sinks,
`cleancut.testing` an in-memory cluster, `cleancut.stores` the interface for custom stores, and `cleancut.adapters` the
building blocks for framework adapters.

All public names of `participant` and `protocol` are available here, and are imported on first use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import cleancut.hidden as _hidden  # noqa: F401 - it checks the next imports
import participant as _participant
import protocol as _protocol
from protocol.lazy import lazy_exports
from protocol.version import __version__ as __version__

if TYPE_CHECKING:
    # isort: off
    from cleancut import a2a as a2a, adapters as adapters, sinks as sinks, stores as stores, testing as testing
    from cleancut import chat as chat, streams as streams
    from cleancut.adapters import (
        Attachment as Attachment,
        History as History,
        Line as Line,
        Say as Say,
        SayWith as SayWith,
        as_tool as as_tool,
        once as once,
        record_model_calls as record_model_calls,
    )
    from cleancut.simulation import Cut as Cut, Simulated as Simulated, simulate as simulate
    from participant import *  # noqa: F403
    from participant.state import KeyedState as KeyedState
    from protocol import *  # noqa: F403
else:
    __getattr__, __dir__, __all__ = lazy_exports(
        __name__,
        {
            "cleancut.adapters": (
                "Attachment",
                "History",
                "Line",
                "Say",
                "SayWith",
                "as_tool",
                "once",
                "record_model_calls",
            ),
            "cleancut.simulation": ("Cut", "Simulated", "simulate"),
            "participant": _participant.__all__,
            "participant.state": ("KeyedState",),
            "protocol": _protocol.__all__,
        },
        modules=("a2a", "adapters", "chat", "sinks", "stores", "streams", "testing"),
    )

"""The run of a graph, as the code below it finds it."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from contextvars import ContextVar
from typing import Any

from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer

from cleancut import adapters
from cleancut.adapters import ToolRules
from cleancut.langgraph.memory import Part
from cleancut.langgraph.recent import Recent
from cleancut.langgraph.saver import running_loop


@dataclasses.dataclass
class Running:
    """What the steps of a run need to know of it."""

    graph: Any
    """None: the run is inside the tool of another framework."""
    serde: Any
    rules: ToolRules
    loop: object = dataclasses.field(default_factory=running_loop)
    state: str = ""
    """A digest of the state with which this superstep began."""
    refs: Mapping[str, bytes] = dataclasses.field(default_factory=dict)
    """Of that state's values."""
    blobs: dict[bytes, bytes] = dataclasses.field(default_factory=dict)
    """Of that state, and of earlier ones."""
    recent: Recent = dataclasses.field(default_factory=Recent)
    channels: Any = dataclasses.field(default_factory=dict)
    """Of the graph whose node runs here."""
    part: Part = dataclasses.field(default_factory=Part)
    """The superstep, node or tool that runs here."""
    input_is_noted: bool = True
    stalled: bool = False
    """The event loop waits for this thread, so no step could end."""
    stored: bool | None = False
    """An earlier release has begun this superstep, so threads have no lanes, and subgraphs are known by their order.

    None: the run has not committed yet, so only its steps can tell.
    """

    def is_on_the_loop(self) -> bool:
        """Whether this thread is that of the agents."""
        return self.loop is not None and running_loop() is self.loop


RUNNING: ContextVar[Running | None] = ContextVar("cleancut graph")
"""None inside a request to a model."""


def running() -> Running | None:
    """None: nothing is a step here."""
    try:
        run = RUNNING.get()
    except LookupError:
        run = None if (rules := adapters.rules_around()) is None else Running(None, JsonPlusSerializer(), rules)
    return run if run is not None and adapters.in_turn() is not None else None

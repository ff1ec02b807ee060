"""The run of a graph, as the code below it finds it."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from operator import attrgetter
from typing import Any

from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer

from cleancut import adapters
from cleancut.adapters import ToolRules
from cleancut.langgraph.memory import Part, list_in
from cleancut.langgraph.recent import Recent
from cleancut.langgraph.saver import running_loop


@dataclasses.dataclass
class Running:
    """What the steps of a run need to know of it."""

    graph: Any
    """None: the run is inside a model, or a tool of another framework."""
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

    streams: bool = False
    """Whether the turn's listeners get the models' words and the tool calls."""
    question: Callable[[Any], Any] = attrgetter("value")
    """Makes a question from an ``Interrupt``."""
    shared_context: object = None
    """The runtime context of all conversations of the kind. It outlives a sleeping turn."""
    in_model: bool = False
    """The code runs directly inside a model's request."""

    @property
    def may_encrypt(self) -> bool:
        """Whether the graph has a custom serializer, so that no record may contain its prompts in plain text."""
        return type(self.serde) is not JsonPlusSerializer

    def saved_messages(self) -> Mapping[str, Any]:
        """The messages in the state of the graph whose node runs here, by id."""
        return self.recent.by_id(list_in(self.channels, "messages"))

    def is_on_the_loop(self) -> bool:
        """Whether this thread is that of the agents."""
        return self.loop is not None and running_loop() is self.loop


RUNNING: ContextVar[Running | None] = ContextVar("cleancut graph")
"""None inside a blocking call on the event loop."""


def running() -> Running | None:
    """None: nothing is a step here."""
    try:
        run = RUNNING.get()
    except LookupError:
        run = None if (rules := adapters.rules_around()) is None else Running(None, JsonPlusSerializer(), rules)
    return run if run is not None and adapters.in_turn() is not None else None

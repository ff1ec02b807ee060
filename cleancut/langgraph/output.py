"""What ``reply=`` gets from a graph that has an output schema."""

# ruff: noqa: ANN401 - the values of any graph

from __future__ import annotations

from typing import Any


class Output(dict[str, Any]):
    """A graph's output, in which lookups also find the rest of the state.

    Iteration gives only the output, so a ``reply=`` that returns or unpacks it reveals nothing that the schema hides.
    """

    def __init__(self, output: dict[str, Any], state: dict[str, Any]) -> None:
        super().__init__(output)
        self._state = state

    def __missing__(self, key: str) -> Any:
        return self._state[key]

    def __contains__(self, key: object) -> bool:
        return super().__contains__(key) or key in self._state

    def get(self, key: str, default: Any = None) -> Any:
        return super().get(key, self._state.get(key, default))

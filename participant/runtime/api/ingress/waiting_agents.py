"""Which agents' messages do not count against a source, so that one waiting agent blocks nobody else. No I/O.

`Backpressure` calls an agent *held* whenever it is inside a turn. A source reads much further ahead than people post,
so it also requires that the agent has stayed at the same message for a while. The agent's messages are then *excused*.

They stay excused while the agent works them off. Otherwise the source would pause for all others in that time.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

SAMPLE_NS: Final = 500_000_000


class WaitingAgents:
    """Compares samples of the held agents, which are at least `SAMPLE_NS` apart."""

    def __init__(self) -> None:
        self.excused: dict[str, int] = {}
        """Bytes by agent."""
        self.next_sample_at = 0
        self._heads: Mapping[str, bytes] = {}

    def sample(self, heads: Mapping[str, bytes], size_of: Callable[[str], int], now: int) -> None:
        """Take a sample. `heads` has the id of each held agent's first message, and `size_of` counts all its bytes."""
        waiting = {agent: size_of(agent) for agent, head in heads.items() if self._heads.get(agent) == head}
        recovering = {agent: min(size, size_of(agent)) for agent, size in self.excused.items() if agent not in waiting}
        self.excused = {agent: size for agent, size in (waiting | recovering).items() if size}
        self._heads = heads
        self.next_sample_at = now + SAMPLE_NS

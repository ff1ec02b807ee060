"""External tools that agents call, and a log of their effects, which no rollback reverts.

An effect is identified by its *position*: the agent, input message and ordinal, as in the product's step ids, plus the
*origin*, the fresh start from which the agent's state descends. An agent that restarts with fresh state has a new
origin and may repeat its work. A restored agent keeps its origin (`Effects.descends`), so the product must prevent it
from repeating an effect.

A request executes after a delay, even if its caller has died meanwhile. Only a live caller gets the response.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple

from blake3 import blake3

from simulations.world.prng import stream
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from simulations.cluster.participant import ParticipantProcess

_TOKEN_BYTES: Final = 16


class Position(NamedTuple):
    """Identifies an effect within an agent's work."""

    origin: str
    """Boot id of the process in which the agent started with fresh state."""
    agent: str
    message: bytes
    """Id of the message that the turn handles."""
    ordinal: int
    """Number of the effect within the turn, from 0."""

    @property
    def token(self) -> str:
        """A deterministic id derived from the position."""
        text = f"{self.origin}\0{self.agent}\0{self.message.hex()}\0{self.ordinal}"
        return blake3(text.encode()).hexdigest(length=_TOKEN_BYTES)


class Effect(NamedTuple):
    """The record of one executed tool call."""

    position: Position
    argument: str
    result: int
    at: int
    """Virtual time, ns."""


class Effects:
    """All effects of a run, in order."""

    def __init__(self) -> None:
        self.done: dict[Position, Effect] = {}
        self.by_agent: dict[tuple[str, str], list[Effect]] = {}
        """(origin, agent) -> effects."""
        self._origins: dict[str, str] = {}

    def origin(self, boot_id: str) -> str:
        """Return the origin of the agents in the process with this boot id."""
        return self._origins.get(boot_id, boot_id)

    def descends(self, boot_id: str, origin: str) -> None:
        """Record that a process's agents were restored, and so keep this origin."""
        self._origins[boot_id] = origin

    def apply(self, position: Position, argument: str, at: int) -> int:
        """Execute and record an effect.

        Returns:
            Its result.

        Raises:
            Violation: I29, the effect was done before.
        """
        before = self.done.get(position)
        if before is not None:
            raise Violation(
                "I29",
                f"{position.agent}, message {position.message.hex()}, tool call {position.ordinal}: done at "
                f"{before.at / 1e6:.3f} ms, and again at {at / 1e6:.3f} ms",
            )
        result = int.from_bytes(blake3(f"{position.token} {argument}".encode()).digest(length=6), "big")
        effect = self.done[position] = Effect(position, argument, result, at)
        self.by_agent.setdefault((position.origin, position.agent), []).append(effect)
        return result


class Tools:
    """One process's client for the tools."""

    def __init__(self, effects: Effects, process: ParticipantProcess, *, there_ns: int) -> None:
        """Create the client.

        Args:
            effects: The log of effects.
            process: The calling process.
            there_ns: Maximum one-way latency.
        """
        self._effects = effects
        self._process = process
        self._there_ns = there_ns
        self._random = stream(process.cluster.options.seed, f"tools:{process.name}:{process.number}")

    async def call(self, agent: str, message: bytes, ordinal: int, argument: str) -> tuple[str, int]:
        """Call a tool.

        Returns:
            Token and result.
        """
        process = self._process
        position = Position(self._effects.origin(process.boot_id), agent, message, ordinal)
        answer: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        latency_ns = self._random.below(self._there_ns)
        process.world.at(process.now + latency_ns, self._random, self._arrived, position, argument, answer)
        return position.token, await answer

    def _arrived(self, position: Position, argument: str, answer: asyncio.Future[int]) -> None:
        process = self._process
        result = self._effects.apply(position, argument, process.world.now)
        process.cluster.trace.note(process.world.now, "tools", "Applied", position, position.message)
        if not process.alive:
            process.cluster.probes.hit("effect.caller_died")
        process.world.after(self._random.below(self._there_ns), self._random, process.enter, _answer, answer, result)


def _answer(answer: asyncio.Future[int], result: int) -> None:
    if not answer.done():
        answer.set_result(result)

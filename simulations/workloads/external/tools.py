"""Tools that agents call outside of the cluster, and a log of all their effects. No rollback undoes it.

An effect has a *position*: the place in the agent's work to which it belongs. It consists of what the product's own tokens have
(agent, input message, ordinal) and the *origin*: the fresh start from which the agent's state descends. An agent that begins
with fresh state after a crash has a new origin, and may do its first work again. An agent that is restored keeps its origin
(`Effects.descends` tells the log), so its positions stay the same, and the product must keep it from doing an effect twice.

A tool is a service: a request is carried out some time after it left, even if its caller has died meanwhile. The answer comes
back if the caller still lives.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple

from blake3 import blake3

from simulations.world.prng import stream
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from simulations.cluster.participant import ParticipantLife

_TOKEN_BYTES: Final = 16


class Position(NamedTuple):
    """The place in an agent's work to which an effect belongs."""

    origin: str
    """Boot id of the life in which the agent began with a fresh state."""
    agent: str
    message: bytes
    """Id of the message that the turn handles."""
    ordinal: int
    """Number of the effect within the turn, from 0."""

    @property
    def token(self) -> str:
        """The same token for the same position."""
        text = f"{self.origin}\0{self.agent}\0{self.message.hex()}\0{self.ordinal}"
        return blake3(text.encode()).hexdigest(length=_TOKEN_BYTES)


class Effect(NamedTuple):
    """One effect."""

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
        """Origin of the agents of a life."""
        return self._origins.get(boot_id, boot_id)

    def descends(self, boot_id: str, origin: str) -> None:
        """Say that the agents of this life were restored: their work continues from that origin."""
        self._origins[boot_id] = origin

    def apply(self, position: Position, argument: str, at: int) -> int:
        """Carry out an effect.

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
    """The tools, as the agents of one life call them."""

    def __init__(self, effects: Effects, life: ParticipantLife, *, there_ns: int) -> None:
        """Connect.

        Args:
            effects: The log of effects.
            life: Whose agents.
            there_ns: Longest time that a request is on its way; the same for its answer.
        """
        self._effects = effects
        self._life = life
        self._there_ns = there_ns
        self._random = stream(life.cluster.options.seed, f"tools:{life.name}:{life.number}")

    async def call(self, agent: str, message: bytes, ordinal: int, argument: str) -> tuple[str, int]:
        """Have a tool do something.

        Returns:
            Token and result.
        """
        life = self._life
        position = Position(self._effects.origin(life.boot_id), agent, message, ordinal)
        answer: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        there = self._random.below(self._there_ns)
        life.world.at(life.now + there, self._random, self._arrived, position, argument, answer)
        return position.token, await answer

    def _arrived(self, position: Position, argument: str, answer: asyncio.Future[int]) -> None:
        life = self._life
        result = self._effects.apply(position, argument, life.world.now)
        life.cluster.trace.note(life.world.now, "tools", "Applied", position, position.message)
        if not life.alive:
            life.cluster.probes.hit("effect.caller_died")
        life.world.after(self._random.below(self._there_ns), self._random, life.enter, _answer, answer, result)


def _answer(answer: asyncio.Future[int], result: int) -> None:
    if not answer.done():
        answer.set_result(result)

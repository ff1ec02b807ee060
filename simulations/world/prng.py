"""Named random streams. Each component has its own, so removing one fault does not change the others' random choices.

The generator is `simulations.components.raft.prng.Prng` (SplitMix64). It uses only integers, and yields the same
sequence on every Python version. Probabilities are integer ratios.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import TYPE_CHECKING

from simulations.components.raft.prng import Prng

if TYPE_CHECKING:
    from collections.abc import Sequence

__all__ = ["Prng", "log_uniform", "sample", "shuffled", "stream"]


def stream(seed: int, name: str) -> Prng:
    """The generator of one component.

    Args:
        seed: Seed of the run.
        name: Name of the component, such as ``network:p1->p2``.
    """
    return Prng(int.from_bytes(blake2b(f"{seed}\0{name}".encode(), digest_size=8).digest(), "big"))


def log_uniform(random: Prng, low: int, high: int) -> int:
    """Return an integer from `low` to `high` inclusive, with each doubling of the range about equally likely."""
    assert 0 < low <= high, "bounds of a log-uniform draw"
    doublings = (high // low).bit_length()
    bound = min(high, low << random.below(doublings + 1))
    return random.between(max(low, bound // 2), bound)


def shuffled[Item](random: Prng, items: Sequence[Item]) -> list[Item]:
    """The items in random order (Fisher and Yates)."""
    result = list(items)
    for index in range(len(result) - 1, 0, -1):
        other = random.below(index + 1)
        result[index], result[other] = result[other], result[index]
    return result


def sample[Item](random: Prng, items: Sequence[Item], count: int) -> list[Item]:
    """A random selection of the items, in their original order."""
    chosen = sorted(shuffled(random, range(len(items)))[:count])
    return [items[index] for index in chosen]

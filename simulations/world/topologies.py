"""The topologies of simulated clusters: which participant may send to which."""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.world.prng import stream

if TYPE_CHECKING:
    from simulations.options import Options


def names_of(options: Options) -> list[str]:
    """Participant ids."""
    return [f"p{number + 1}" for number in range(options.nodes)]


def spares_of(options: Options) -> list[str]:
    """Participants that start later, without agents."""
    return [f"p{options.nodes + number + 1}" for number in range(options.spares)]


def targets_of(options: Options) -> dict[str, tuple[str, ...]]:
    """Participant -> whom it may send to, sorted."""
    names = names_of(options)
    count = len(names)
    random = stream(options.seed, "topology")
    targets: dict[str, tuple[str, ...]] = {}
    for index, name in enumerate(names):
        others = [other for other in names if other != name]
        match options.topology:
            case "mesh":
                chosen = others
            case "ring":
                chosen = [names[(index + 1) % count]]
            case "line":
                chosen = [names[other] for other in (index - 1, index + 1) if 0 <= other < count]
            case "star":
                chosen = others if index == 0 else [names[0]]
            case "one-way":
                # The first only sends, the last only receives.
                chosen = names[index + 1 :] if index < count - 1 else []
            case "random":
                chosen = [other for other in others if random.chance(1, 2)]
            case "isolated":
                # The last one has no channel. Its part of every cut is its state alone.
                chosen = [other for other in others if names[-1] not in {name, other}]
            case _:
                raise ValueError(f"unknown topology {options.topology!r}")
        targets[name] = tuple(sorted(other for other in chosen if other != name))
    return targets

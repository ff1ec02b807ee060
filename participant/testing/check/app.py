"""Sorts what ``--app`` names into declared agents and kinds on demand, as the stored agents were."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from participant.agents.agent import Agent
from protocol.errors import ConfigError, describe

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from participant.testing.check.report import Report


class App(NamedTuple):
    """The arguments of a participant."""

    agents: tuple[Agent, ...]
    hosts: dict[type[Agent], Callable[[str], Agent]]


def app_of(given: object, named: Iterable[str], on_demand: Iterable[str], report: Report) -> App:
    """Make a program of agents, classes, and lists or dicts of them. A dict by classes is read as ``hosts=`` reads it.

    Args:
        given: The objects that ``--app`` names.
        named: The stored agents that were declared. A class stands for those of its kind.
        on_demand: The stored kinds on demand.
        report: Learns of agents that cannot be made.

    Raises:
        ConfigError: Something else was given.
    """
    items = list(_flat(given))
    if not items:
        raise ConfigError("--app", "it holds no agents: name a list of agents, or of their classes")
    agents = {str(each.id): each for each, _ in items if isinstance(each, Agent)}
    makers = {each: make for each, make in items if _is_class(each)}
    by_kind = {kind: cls for cls in makers for kind in cls.__cleancut_kinds__}
    for agent in named:
        kind, _, name = agent.partition("/")
        if agent not in agents and (cls := by_kind.get(kind)) is not None:
            try:
                agents[agent] = makers[cls](name if kind == cls.kind else agent)
            except Exception as error:  # noqa: BLE001 - the user's code
                way = "if its class needs more than a name, give --app the agent itself"
                report.add("problem", agent, f"it cannot be made from its name: {describe(error)}; {way}")
    hosted = {by_kind[kind] for kind in on_demand if kind in by_kind}
    return App(tuple(agents.values()), {cls: make for cls, make in makers.items() if cls in hosted})


def _flat(given: object) -> Iterator[tuple[Any, Any]]:
    """Each agent, and each class with what makes its agents."""
    if isinstance(given, Agent) or _is_class(given):
        yield given, given
    elif isinstance(given, Mapping):
        for key, each in given.items():
            yield from [(key, each)] if _is_class(key) else _flat(each)
    elif isinstance(given, list | tuple | set | frozenset):
        for each in given:
            yield from _flat(each)
    else:
        raise ConfigError("--app", f"{given!r:.100} is no agent: name a list of agents, or of their classes")


def _is_class(given: object) -> bool:
    return isinstance(given, type) and issubclass(given, Agent)

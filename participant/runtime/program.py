"""The parts of a user's program: agents, message types, sinks, and factories for agents that come from other participants."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING

from participant.agents.agent import Agent
from participant.agents.host import AgentHost
from participant.agents.messages import MessageRegistry
from participant.state.fields import CutClock
from protocol.errors import ConfigError
from protocol.ids import check_name

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from participant.sinks.base import Sink


class Program:
    """The user's program of one participant.

    Args:
        agents: The agents that it declares.
        messages: Types whose messages wait even for a kind that the cluster does not know yet.
        takes: Agents that may come from other participants: their classes, or kind -> function that makes one from its
            name.
        sinks: Where its agents emit to.
        allow_cloudpickle: The participant's setting.

    Raises:
        ConfigError: An agent cannot be hosted.
    """

    def __init__(
        self,
        agents: tuple[Agent, ...],
        *,
        messages: Iterable[type],
        takes: Iterable[type[Agent]] | Mapping[str, Callable[[str], Agent]],
        sinks: Iterable[Sink],
        allow_cloudpickle: bool,
    ) -> None:
        check_agents(agents, allow_cloudpickle=allow_cloudpickle)
        self.agents = agents
        self.sinks = tuple(sinks)
        self.factories = agent_factories(takes)
        classes = [each for each in self.factories.values() if isinstance(each, type)]
        self.messages = tuple(messages)
        self.registry = MessageRegistry.of_agents((*agents, *classes), self.messages)
        self.cut_clock = CutClock()
        self.hosts = [AgentHost(agent, self.registry, self.cut_clock) for agent in agents]
        """Hosts of the agents that are here: at first the declared ones. All parts of the participant share this list."""

    @property
    def declared(self) -> tuple[str, ...]:
        """Ids of the declared agents, sorted."""
        return tuple(sorted(agent.id for agent in self.agents))


def check_agents(agents: Sequence[object], *, allow_cloudpickle: bool) -> None:
    """Check all agents before any of them gets a host. So after an error, the program can use the same agents again.

    Raises:
        ConfigError: One is no agent, was given twice, or keeps its state with cloudpickle, which is not allowed.
    """
    seen: dict[str, object] = {}
    for agent in agents:
        if not isinstance(agent, Agent):
            hint = f"{agent.__qualname__}(name) is one" if isinstance(agent, type) else "subclass Agent"
            raise ConfigError("agents", f"{agent!r} is no agent; {hint}")
        name = getattr(agent, "id", "")
        if name and name in seen:
            raise ConfigError(
                "agents", f"{name} was given twice" if seen[name] is agent else f"two agents have one id, {name}"
            )
        seen[name] = agent
        if agent.serializer == "cloudpickle" and not allow_cloudpickle:
            raise ConfigError(
                "allow_cloudpickle",
                f"agent {name or repr(agent)} keeps its state with cloudpickle; allow it explicitly",
            )


def agent_factories(
    takes: Iterable[type[Agent]] | Mapping[str, Callable[[str], Agent]],
) -> dict[str, Callable[[str], Agent]]:
    """Factories for agents that come from other participants: kind -> function that is called with the agent's name.

    Raises:
        ConfigError: One of them is no agent class.
        IllegalName: A kind is no legal name.
    """
    if isinstance(takes, Mapping):
        return {check_name("agent kind", kind): factory for kind, factory in takes.items()}
    found: dict[str, Callable[[str], Agent]] = {}
    for cls in takes:
        if not _is_agent_class(cls):
            raise ConfigError("takes", f"{cls!r} is no agent class")
        found[cls.kind] = cls
        # Agents of kinds that the class had before keep their ids.
        found.update({old: partial(_made_as, cls, old) for old in cls.__cleancut_kinds__[1:]})
    return found


def _made_as(cls: type[Agent], kind: str, name: str) -> Agent:
    return cls(f"{kind}/{name}")


def _is_agent_class(candidate: object) -> bool:
    return isinstance(candidate, type) and issubclass(candidate, Agent)

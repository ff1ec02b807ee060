"""The parts of a user's program: agents, message types, sinks, and factories for agents that come from other participants."""

from __future__ import annotations

import copy
import logging
from collections.abc import Iterable, Mapping
from functools import partial
from inspect import signature
from typing import TYPE_CHECKING

from participant.agents.agent import Agent
from participant.agents.hosting.host import AgentHost
from participant.agents.hosting.placeholder import Unmade
from participant.agents.messaging.messages import MessageRegistry
from participant.agents.persistence.carried import MissingKind
from participant.agents.versions.policy import MessageVersions
from participant.rules.rule import Rule, listed_rules
from participant.runtime.shared.roster import Roster
from participant.runtime.shared.user_code.exits import contained
from participant.runtime.shared.user_code.hooks import Hooks
from participant.state.fields import CutClock
from protocol.errors import ConfigError, RecoveryError, SnapshotError
from protocol.ids import check_name
from protocol.limits import HOSTED_KINDS_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from participant.hooks import Hook
    from participant.runtime.persistence.disk.turn_base import Outline
    from participant.sinks.base import Sink


log = logging.getLogger("cleancut.participant")


class Program:
    """The user's program of one participant.

    Args:
        agents: The agents that it declares.
        messages: Types whose messages wait even for a kind that the cluster does not know yet.
        takes: Agents that may come from other participants: their classes, or kind -> function that makes one from its
            name.
        hosts: Agents that begin on demand: their classes, or class -> such a function.
        sinks: Where its agents emit to.
        hooks: They go around turns and steps.
        rules: What must hold over all agents.
        allow_cloudpickle: The participant's setting.

    Raises:
        ConfigError: An agent cannot be hosted, or a hook is none.
    """

    def __init__(
        self,
        agents: tuple[Agent, ...],
        *,
        messages: Iterable[type],
        takes: Iterable[type[Agent]] | Mapping[str, Callable[[str], Agent]],
        sinks: Iterable[Sink],
        hosts: Iterable[type[Agent]] | Mapping[type[Agent], Callable[[str], Agent]] = (),
        hooks: Iterable[Hook] = (),
        rules: Iterable[Rule] = (),
        allow_cloudpickle: bool,
    ) -> None:
        check_agents(agents, allow_cloudpickle=allow_cloudpickle)
        self.agents = agents
        self.sinks = tuple(sinks)
        self.hooks = Hooks(hooks)
        self.rules = listed_rules(rules)
        on_demand = hosted_classes(hosts)
        hosted: dict[str, Callable[[str], Agent]] = {}
        for cls, factory in on_demand.items():
            if cls.serializer == "cloudpickle" and not allow_cloudpickle:
                raise ConfigError(
                    "allow_cloudpickle", f"{cls.__name__} keeps its state with cloudpickle; allow it explicitly"
                )
            hosted |= {old: partial(_made_as, factory, old) for old in cls.__cleancut_kinds__} | {cls.kind: factory}
        if len(hosted) > HOSTED_KINDS_MAX:
            raise ConfigError("hosts", f"{len(hosted)} kinds; one participant hosts at most {HOSTED_KINDS_MAX}")
        self.hosted = tuple(sorted(hosted))
        """Kinds whose agents begin on demand."""
        self._allow_cloudpickle = allow_cloudpickle
        self.factories = agent_factories(takes) | hosted
        classes = [*on_demand, *(each for each in self.factories.values() if isinstance(each, type))]
        self.classes: tuple[type[Agent], ...] = tuple(dict.fromkeys((*map(type, agents), *classes)))
        """Of its agents, as far as they are known before one is made."""
        self.has_conversations = any(cls.__cleancut_retry_points__ for cls in self.classes)
        """Whether any of these is the kind of a framework adapter."""
        self.declared_classes: dict[str, type[Agent]] = {agent.id: type(agent) for agent in agents}
        self.messages = tuple(messages)
        self.registry = MessageRegistry.of_agents((*agents, *classes), self.messages)
        self.versions = MessageVersions(self.classes, self.registry)
        self.cut_clock = CutClock()
        self.roster = Roster(AgentHost(agent, self.registry, self.cut_clock) for agent in agents)
        self.stands_in = ""
        """See `protocol.control.messages.Register.stands_in`."""
        self.alone = False
        """It runs alone in a folder, so no other process could run its agents."""
        self._carries_on_demand = False
        self._carries_named = False

    def allow_carrying(self, *, named: bool) -> None:
        """Carry agents on demand whose state is newer than their class (`participant.agents.persistence.carried`).

        Args:
            named: Also carry agents that are placed by name.
        """
        self._carries_on_demand = True
        self._carries_named = named
        for host in self.roster.declared:
            host.may_carry |= named

    def carries(self, agent: str) -> bool:
        """Whether this declared or hosted agent is carried if its state is newer than its class."""
        return self._carries_named if agent in self.declared_classes else self._carries_on_demand

    def outline(self, targets: Iterable[str] | None) -> Outline:
        """What a log of turns notes of this program, with its setting `targets`."""
        from participant.runtime.persistence.disk.turn_base import Outline

        return Outline(self.declared, self.hosted, None if targets is None else tuple(sorted(targets)))

    def standing_in(
        self, host: str, agents: Sequence[str], hosted: tuple[str, ...], *, use_classes: bool = True
    ) -> Program:
        """The program of a lost participant that had these agents and kinds.

        Agents without a class here are carried as bytes. Without `use_classes`, all of them are.

        Raises:
            RecoveryError: An agent cannot be made.
        """
        own: dict[str, Agent] = {agent.id: agent for agent in self.agents}

        def make(kind: str, name: str) -> Agent:
            agent = f"{kind}/{name}"
            if use_classes and agent in own:
                return _like(own[agent])
            if use_classes and kind in self.factories:
                return self.factories[kind](name)
            return MissingKind(agent)

        other = copy.copy(self)
        kinds = {*self.factories, *hosted, *(agent.partition("/")[0] for agent in own)}
        other.factories = {kind: partial(make, kind) for kind in sorted(kinds)}
        other.agents = tuple(make_agent(partial(make, agent.partition("/")[0]), agent) for agent in agents)
        other.stands_in, other.hosted, other.hooks, other.cut_clock = host, hosted, Hooks(), CutClock()
        other.rules = ()
        other.versions = MessageVersions((), self.registry)  # it runs no turn, so it reads no message
        other.roster = Roster(AgentHost(agent, self.registry, other.cut_clock) for agent in other.agents)
        other.allow_carrying(named=True)
        return other

    def check_durability(self, durability: str) -> None:
        """Raises `ConfigError` if a rule is to hold outputs that wait for no epoch."""
        if durability == "turn" and (holding := [rule.name for rule in self.rules if rule.otherwise == "hold"]):
            raise ConfigError(
                "rules",
                f"{holding[0]} has otherwise='hold', and with durability 'turn' outputs do not wait for epochs: "
                "use durability='epoch', or otherwise='alert'",
            )

    @property
    def declared(self) -> tuple[str, ...]:
        """Ids of the declared agents, sorted."""
        return tuple(sorted(agent.id for agent in self.agents))

    @property
    def agentless(self) -> bool:
        """It neither declares agents nor hosts a kind."""
        return not self.agents and not self.hosted

    def make(self, agent: str, *, new: bool = False) -> AgentHost:
        """A new host with an agent on demand.

        Args:
            agent: Its id.
            new: It has no saved state. If it cannot be made, `Unmade` takes its place.

        Raises:
            RecoveryError: It cannot be made.
        """
        kind = agent.partition("/")[0]
        unnamed = f"agent {agent} has begun on demand, and hosts= does not name the kind {kind}"
        if kind not in self.hosted:
            raise RecoveryError(unnamed)
        try:
            if kind in self.factories:
                made = make_agent(self.factories[kind], agent)
            elif self._carries_on_demand:
                made = MissingKind(agent)  # see `participant.runtime.lifecycle.previous_program`
            else:
                raise RecoveryError(unnamed)
            check_agents((made,), allow_cloudpickle=self._allow_cloudpickle)
            host = AgentHost(made, self.registry, self.cut_clock)
            host.may_carry |= self._carries_on_demand
        except SnapshotError as error:
            if not new:
                raise
            host = AgentHost(Unmade(agent, str(error)), self.registry, self.cut_clock)
        host.on_demand = True
        return host

    def take(self, agent: str) -> AgentHost | None:
        """A new host for an agent that another participant has declared; None: its kind is not taken here.

        Raises:
            RecoveryError: It cannot be made.
        """
        factory = self.factories.get(agent.partition("/")[0])
        if factory is None and not self.stands_in:
            return None
        made = MissingKind(agent) if factory is None else make_agent(factory, agent)
        host = AgentHost(made, self.registry, self.cut_clock)
        host.may_carry |= self._carries_named
        return host


def _like(agent: Agent) -> Agent:
    """Another object for a declared agent, with a state of its own. The arguments of its ``__init__`` are not known."""
    other = Agent.__new__(type(agent))
    vars(other).update({name: each for name, each in vars(agent).items() if not name.startswith("_cc_")})
    Agent.__init__(other, agent.id)
    return other


def make_agent(factory: Callable[[str], Agent], agent: str) -> Agent:
    """Call a user's factory for the agent with this id. Raises `RecoveryError`."""
    try:
        try:
            made = factory(agent.partition("/")[2])
        except SystemExit as error:
            raise contained(error) from error
    except Exception as error:  # a user's code may raise anything
        log.exception("agent %s cannot be made here", agent)
        raise RecoveryError(f"agent {agent} cannot be made here: {type(error).__name__}: {error}") from error
    if getattr(made, "id", None) != agent:
        raise RecoveryError(f"what was made for agent {agent} calls itself {getattr(made, 'id', made)!r}")
    return made


def check_agents(agents: Sequence[object], *, allow_cloudpickle: bool) -> None:
    """Check all agents before any of them gets a host. So after an error, the program can use the same agents again.

    Raises:
        ConfigError: One is no agent, was given twice, or keeps its state with cloudpickle, which is not allowed.
    """
    seen: dict[str, object] = {}
    for agent in agents:
        if not isinstance(agent, Agent):
            hint = f"{agent.__qualname__}(name) is one" if isinstance(agent, type) else "subclass Agent"
            hint = "put a * before the list" if isinstance(agent, list | tuple) else hint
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


def hosted_classes(hosts: object) -> dict[type[Agent], Callable[[str], Agent]]:
    """The setting ``hosts``: class -> function that is called with an agent's name. Raises `ConfigError`."""
    if not isinstance(hosts, Iterable) or isinstance(hosts, str):
        raise ConfigError("hosts", f"{hosts!r} is no list of agent classes")
    found: dict[type[Agent], Callable[[str], Agent]] = {}
    for cls in hosts:
        if not _is_agent_class(cls):
            hint = f"; write hosts=[{type(cls).__name__}], or give it before all settings" * isinstance(cls, Agent)
            raise ConfigError("hosts", f"{cls!r} is no agent class{hint}")
        if any(other is not cls and other.kind == cls.kind for other in found):
            raise ConfigError("hosts", f"two classes have the kind {cls.kind}")
        factory = found[cls] = hosts[cls] if isinstance(hosts, Mapping) else cls
        try:
            # `Agent.__new__` takes anything. Without this check the mistake would show with the first message.
            signature(partial(cls.__init__, None) if factory is cls else factory).bind("name")
        except TypeError as error:
            how = f"give a function: hosts={{{cls.__name__}: lambda name: {cls.__name__}(name, ...)}}"
            raise ConfigError(
                "hosts", f"a {cls.__name__} cannot be made from its name alone ({error}); {how}"
            ) from None
    return found


def _made_as(factory: Callable[[str], Agent], kind: str, name: str) -> Agent:
    return factory(f"{kind}/{name}")


def _is_agent_class(candidate: object) -> bool:
    return isinstance(candidate, type) and issubclass(candidate, Agent)

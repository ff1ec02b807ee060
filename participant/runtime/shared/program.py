"""Validates and holds the user's program: agents, message types, sinks, hooks and agent factories."""

from __future__ import annotations

import copy
import logging
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache, partial
from inspect import signature
from typing import TYPE_CHECKING, Final

from participant.agents.agent import Agent
from participant.agents.class_mistakes import check_classes
from participant.agents.hosting.host import AgentHost
from participant.agents.messaging.messages import MessageRegistry
from participant.agents.persistence.carried import MissingKind
from participant.agents.persistence.placeholder import PlaceholderAgent
from participant.agents.versions.policy import MessageVersions
from participant.rules.rule import Rule, listed_rules
from participant.runtime.shared.roster import Roster
from participant.runtime.shared.user_code.exits import contained
from participant.runtime.shared.user_code.hooks import Hooks
from participant.sources import Source, listed_sources
from participant.state.fields import CutClock
from protocol import checks
from protocol.errors import ConfigError, RecoveryError, SnapshotError
from protocol.ids import check_name
from protocol.limits import HOSTED_KINDS_MAX
from protocol.system import open_files

if TYPE_CHECKING:
    from participant.agents.team import Team
    from participant.hooks import Hook
    from participant.runtime.persistence.disk.turn_base import Outline
    from participant.sinks.base import Sink


log = logging.getLogger("cleancut.participant")

_NEEDS_PICKLE: Final = (
    "keeps its state with cloudpickle, which runs code when it is loaded. "
    "Pass allow_cloudpickle=True to the Participant, or --allow-cloudpickle to `cleancut check`"
)

RENAMED_KIND_REMEDY: Final = (
    "A kind is part of its agents' ids, so keep the old name: as kind= of the class or workflow, or as the first "
    "argument of an adapter's kind(). If the agents are meant to start empty, list their kind in "
    "Participant(new_kinds=[...]), or pass it to `cleancut dev --new-kind`. That is also needed in a cluster "
    "with renamed_from=, since old agents keep their ids"
)


class Program:
    """The user's program of one participant.

    Args:
        agents: The agents that it declares.
        messages: Types whose messages wait even for a kind that the cluster does not know yet.
        takes: Agents that may move here from other participants: their classes, or kind -> factory. A factory is called
            with the agent's name.
        hosts: On-demand agents, which are created by their first message: their classes, or class -> factory.
        sinks: Destinations of the agents' outputs.
        sources: Streams that feed the agents. Each adds a hosted kind.
        hooks: Context managers that wrap turns and steps.
        rules: Invariants over all agents.
        allow_cloudpickle: The participant's setting.

    Raises:
        ConfigError: An agent cannot be hosted, or a hook is invalid.
    """

    def __init__(
        self,
        agents: tuple[Agent, ...],
        *,
        messages: Iterable[type],
        takes: Iterable[type[Agent]] | Mapping[str, Callable[[str], Agent]],
        sinks: Iterable[Sink],
        hosts: Iterable[type[Agent]] | Mapping[type[Agent], Callable[[str], Agent]] = (),
        sources: Iterable[Source] = (),
        hooks: Iterable[Hook] = (),
        rules: Iterable[Rule] = (),
        allow_cloudpickle: bool,
    ) -> None:
        check_agents(agents, allow_cloudpickle=allow_cloudpickle)
        self.agents = agents
        self.sinks = tuple(sinks)
        _check_sinks(self.sinks)
        self.hooks = Hooks(hooks)
        self.rules = listed_rules(rules)
        drivers = {source.reader_class: source.driver() for source in listed_sources(sources)}
        self.sources = tuple(drivers.values())
        on_demand = hosted_classes(hosts) | {cls: driver.make_reader for cls, driver in drivers.items()}
        hosted: dict[str, Callable[[str], Agent]] = {}
        for cls, factory in on_demand.items():
            if cls.serializer == "cloudpickle" and not allow_cloudpickle:
                raise ConfigError("allow_cloudpickle", f"{cls.__name__} {_NEEDS_PICKLE}")
            hosted |= {old: partial(_create_with_kind, factory, old) for old in cls.__cleancut_kinds__} | {
                cls.kind: factory
            }
        if len(hosted) > HOSTED_KINDS_MAX:
            raise ConfigError(
                "hosts", f"{len(hosted)} kinds given, but one participant can host at most {HOSTED_KINDS_MAX}"
            )
        self.hosted = tuple(sorted(hosted))
        """The kinds of on-demand agents."""
        self._allow_cloudpickle = allow_cloudpickle
        self.factories = agent_factories(takes) | hosted
        classes = [*on_demand, *(candidate for candidate in self.factories.values() if isinstance(candidate, type))]
        self.classes: tuple[type[Agent], ...] = tuple(dict.fromkeys((*map(type, agents), *classes)))
        """The agent classes that are known without calling a factory."""
        self.has_conversations = any(cls.__cleancut_retry_points__ for cls in self.classes)
        """Whether any of the classes comes from a framework adapter."""
        self.declared_classes: dict[str, type[Agent]] = {agent.id: type(agent) for agent in agents}
        self.messages = tuple(messages)
        self.registry = MessageRegistry.of_agents((*agents, *classes), self.messages)
        self.mistakes = self.registry.mistakes
        _watch_frameworks()
        check_classes(self.classes, self.mistakes)
        self.versions = MessageVersions(self.classes, self.registry)
        self.cut_clock = CutClock()
        self.roster = Roster(AgentHost(agent, self.registry, self.cut_clock) for agent in agents)
        self.stands_in = ""
        """In a recovery worker, the id of the participant that runs it. Otherwise empty."""
        self.former_id = ""
        """If this process was replaced: the id under which it was last registered, or else its first."""
        self.alone = False
        """Whether this is the only participant of a folder, so that no other process could run its agents."""
        self.has_all_kinds = False
        """If set, a turn that sends to an unknown kind fails normally instead of waiting for it (``cleancut dev``)."""
        self.on_error: Callable[[str, BaseException], None] | None = None
        """Called with the agent and the error of each failed attempt, for tests and ``cleancut dev``."""
        self.client: Callable[[], Team] | None = None
        """Returns the client behind `Context.team`."""
        self._carries_on_demand = False
        self._carries_named = False

    def allow_carrying(self, *, named: bool) -> None:
        """Carry on-demand agents whose saved state is newer than their class.

        A carried agent's state is held as bytes, and it runs no turns (`participant.agents.persistence.carried`).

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
        """Return the summary of this program, and of the `targets` setting, that the turn log records."""
        from participant.runtime.persistence.disk.turn_base import Outline

        return Outline(self.declared, self.hosted, None if targets is None else tuple(sorted(targets)))

    def for_recovery_worker(
        self, host: str, agents: Sequence[str], hosted: tuple[str, ...], *, use_classes: bool = True
    ) -> Program:
        """Build the program of a recovery worker, which replays a failed participant's log and hands over its agents.

        Agents without a class here are carried as bytes. Without `use_classes`, all of them are.

        Raises:
            RecoveryError: An agent cannot be created.
        """
        declared: dict[str, Agent] = {agent.id: agent for agent in self.agents}

        def make(kind: str, name: str) -> Agent:
            agent = f"{kind}/{name}"
            if use_classes and agent in declared:
                return _clone(declared[agent])
            if use_classes and kind in self.factories:
                return self.factories[kind](name)
            return MissingKind(agent)

        program = copy.copy(self)
        kinds = {*self.factories, *hosted, *(agent.partition("/")[0] for agent in declared)}
        program.factories = {kind: partial(make, kind) for kind in sorted(kinds)}
        program.agents = tuple(make_agent(partial(make, agent.partition("/")[0]), agent) for agent in agents)
        program.stands_in = host
        program.hosted = hosted
        program.hooks = Hooks()
        program.cut_clock = CutClock()
        program.rules = ()
        program.sources = ()
        program.versions = MessageVersions((), self.registry)  # it runs no turn, so it reads no message
        program.roster = Roster(AgentHost(agent, self.registry, program.cut_clock) for agent in program.agents)
        program.allow_carrying(named=True)
        return program

    def check_durability(self, durability: str) -> None:
        """Raise `ConfigError` if a rule holds back outputs, but outputs do not wait for epochs in this mode."""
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
        """Whether the program neither declares agents nor hosts a kind."""
        return not self.agents and not self.hosted

    def make(self, agent: str, *, new: bool = False, logs_error: bool = True) -> AgentHost:
        """Create an on-demand agent and return its host.

        Args:
            agent: The agent's id.
            new: The agent has no saved state. If creating it fails, a `PlaceholderAgent` is used instead.
            logs_error: Whether to log the traceback if its constructor raises.

        Raises:
            RecoveryError: The agent cannot be created.
        """
        kind = agent.partition("/")[0]
        not_hosted = f"agent {agent} was created on demand, but hosts= does not name the kind {kind}"
        if kind not in self.hosted:
            raise RecoveryError(not_hosted)
        try:
            if kind in self.factories:
                instance = make_agent(self.factories[kind], agent, logs_error=logs_error)
            elif self._carries_on_demand:
                instance = MissingKind(agent)  # see `participant.runtime.lifecycle.previous_program`
            else:
                raise RecoveryError(not_hosted)
            check_agents((instance,), allow_cloudpickle=self._allow_cloudpickle)
            host = AgentHost(instance, self.registry, self.cut_clock)
            host.may_carry |= self._carries_on_demand
        except SnapshotError as error:
            if not new:
                raise
            host = AgentHost(PlaceholderAgent(agent, str(error)), self.registry, self.cut_clock)
        host.on_demand = True
        return host

    def take(self, agent: str) -> AgentHost | None:
        """Create the host for an agent that moves here. Return None if this program does not accept its kind.

        Raises:
            RecoveryError: The agent cannot be created.
        """
        factory = self.factories.get(agent.partition("/")[0])
        if factory is None and not self.stands_in:
            return None
        instance = MissingKind(agent) if factory is None else make_agent(factory, agent)
        host = AgentHost(instance, self.registry, self.cut_clock)
        host.may_carry |= self._carries_named
        return host


def _clone(agent: Agent) -> Agent:
    """Clone a declared agent with fresh state. Attributes are copied, since its constructor arguments are unknown."""
    clone = Agent.__new__(type(agent))
    vars(clone).update({name: value for name, value in vars(agent).items() if not name.startswith("_cc_")})
    Agent.__init__(clone, agent.id)
    return clone


def make_agent(factory: Callable[[str], Agent], agent: str, *, logs_error: bool = True) -> Agent:
    """Call a user's factory for the agent with this id. Raises `RecoveryError`."""
    try:
        try:
            instance = _construct(factory, agent.partition("/")[2])
        except SystemExit as error:
            raise contained(error) from error
    except Exception as error:  # a user's code may raise anything
        if logs_error:
            log.exception("agent %s cannot be created here: its constructor or factory raised an exception", agent)
        raise RecoveryError(f"agent {agent} cannot be created here: {type(error).__name__}: {error}") from error
    if getattr(instance, "id", None) != agent:
        raise RecoveryError(
            f"the factory for {agent} must return an agent with that id, got {getattr(instance, 'id', instance)!r}"
        )
    return instance


def _construct(factory: Callable[[str], Agent], name: str) -> Agent:
    try:
        return factory(name)
    except OSError as error:
        # Nothing else raises the soft limit if the program itself has used it up.
        if not (open_files.is_shortage(error) and open_files.make_room()):
            raise
    return factory(name)


def check_agents(agents: Sequence[object], *, allow_cloudpickle: bool) -> None:
    """Validate all agents before any is bound to a host, so that the objects can be reused after an error.

    Raises:
        ConfigError: An item is not an agent, is a duplicate, or uses cloudpickle without permission.
    """
    seen: dict[str, object] = {}
    for agent in agents:
        if not isinstance(agent, Agent):
            if isinstance(agent, list | tuple):
                hint = "put a * before the list"
            elif isinstance(agent, type):
                hint = f"pass an instance: {agent.__qualname__}(name)"
            else:
                hint = "subclass Agent"
            raise ConfigError("agents", f"{agent!r} is not an agent; {hint}")
        name = getattr(agent, "id", "")
        if name and name in seen:
            raise ConfigError(
                "agents", f"{name} was given twice" if seen[name] is agent else f"two agents have the same id, {name}"
            )
        seen[name] = agent
        if agent.serializer == "cloudpickle" and not allow_cloudpickle:
            raise ConfigError(
                "allow_cloudpickle",
                f"agent {name or repr(agent)} {_NEEDS_PICKLE}",
            )


def agent_factories(
    takes: Iterable[type[Agent]] | Mapping[str, Callable[[str], Agent]],
) -> dict[str, Callable[[str], Agent]]:
    """Normalize the ``takes`` setting to a mapping from kind to factory.

    Raises:
        ConfigError: An item is not an agent class.
        IllegalName: A kind is not a valid name.
    """
    if isinstance(takes, Mapping):
        return {check_name("agent kind", kind): factory for kind, factory in takes.items()}
    factories: dict[str, Callable[[str], Agent]] = {}
    for cls in takes:
        if not _is_agent_class(cls):
            raise ConfigError("takes", f"{cls!r} is not an agent class")
        factories[cls.kind] = cls
        # Agents created under one of the class's former kind names keep their ids.
        factories.update({old: partial(_create_with_kind, cls, old) for old in cls.__cleancut_kinds__[1:]})
    return factories


def hosted_classes(hosts: object) -> dict[type[Agent], Callable[[str], Agent]]:
    """Normalize the ``hosts`` setting to a mapping from class to factory. Raises `ConfigError`."""
    if not isinstance(hosts, Iterable) or isinstance(hosts, str):
        raise ConfigError("hosts", f"{hosts!r} is not a list of agent classes")
    factories: dict[type[Agent], Callable[[str], Agent]] = {}
    for cls in hosts:
        if not _is_agent_class(cls):
            hint = f"; write hosts=[{type(cls).__name__}], or pass it as a positional argument" * isinstance(cls, Agent)
            raise ConfigError("hosts", f"{cls!r} is not an agent class{hint}")
        if any(other is not cls and other.kind == cls.kind for other in factories):
            raise ConfigError("hosts", f"two classes have the kind {cls.kind}")
        factory = factories[cls] = hosts[cls] if isinstance(hosts, Mapping) else cls
        try:
            # `Agent.__new__` accepts any arguments, so without this check only the first message would fail.
            signature(partial(cls.__init__, None) if factory is cls else factory).bind("name")
        except TypeError as error:
            remedy = f"pass a factory: hosts={{{cls.__name__}: lambda name: {cls.__name__}(name, ...)}}"
            raise ConfigError(
                "hosts", f"a {cls.__name__} cannot be created from its name alone ({error}); {remedy}"
            ) from None
    return factories


def _create_with_kind(factory: Callable[[str], Agent], kind: str, name: str) -> Agent:
    return factory(f"{kind}/{name}")


def _is_agent_class(candidate: object) -> bool:
    return isinstance(candidate, type) and issubclass(candidate, Agent)


def _check_sinks(sinks: Iterable[Sink]) -> None:
    """Refuse the mistakes that sinks have found in their settings."""
    for sink in sinks:
        if mistake := getattr(sink, "settings_mistake", ""):
            problem = checks.SINK_SETTINGS.describe(f"sink {sink.name}: {mistake}")
            raise ConfigError("sinks", problem)


def _watch_frameworks() -> None:
    """Enable the checks of the agent frameworks that are in use, even if the program imports no adapter."""
    # A program without a framework must not pay for reading the entry points.
    if any(module in sys.modules for module in ("agents.run_config", "pydantic_ai", "langgraph.pregel")):
        for hook in _framework_hooks():
            hook()


@cache
def _framework_hooks() -> list[Callable[[], object]]:
    """The adapters are a layer above this package, so ``pyproject.toml`` registers their hook."""
    from importlib.metadata import entry_points

    return [entry.load() for entry in entry_points(group="cleancut.frameworks")]

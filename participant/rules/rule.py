"""`rule`: a function that says whether something holds over all agents."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from inspect import iscoroutinefunction
from traceback import walk_tb
from types import ModuleType
from typing import Any, Literal, TypeAlias, overload

from participant.agents.agent import Agent
from participant.agents.messaging.messages import MessageRegistry
from participant.agents.scheduling.schedules import duration_ns
from participant.rules.cut import EpochView, Reads, Series
from protocol.control.rules import RULE_PATTERN, VerdictState
from protocol.epochs.stored import read_outline
from protocol.errors import ConfigError
from protocol.limits import RULES_MAX
from protocol.ports import ObjectStore

Check: TypeAlias = Callable[[EpochView], bool | str]


@dataclass(frozen=True)
class Verdict:
    """What a rule says of one epoch. It is true only if the rule has held.

    Attributes:
        rule: Its name.
        epoch: The epoch's number.
        state: ``held``, ``broken`` or ``unknown``.
        says: What the rule says of the breach, or why nothing is known.
    """

    rule: str
    epoch: int
    state: VerdictState
    says: str = ""

    def __bool__(self) -> bool:
        return self.state == "held"


class Rule:
    """What `rule` makes. Call it with a cut to get its `Verdict`."""

    def __init__(self, check: Check, name: str, reads: Reads, otherwise: str, timeout_ns: int) -> None:
        self.check = check
        self.name = self.__name__ = name
        self.reads = reads
        self.otherwise = otherwise
        self.timeout_ns = timeout_ns
        self.__doc__ = check.__doc__

    def __repr__(self) -> str:
        return f"<rule {self.name}>"

    def __call__(self, cut: EpochView) -> Verdict:
        """Ask the rule. What it raises is raised."""
        answer: object = self.check(self.reads.of(cut))
        if isinstance(answer, str):
            return Verdict(self.name, cut.number, "broken", answer)
        if type(answer).__name__ not in {"bool", "bool_"}:  # NumPy has its own
            raise TypeError(f"rule {self.name} returned {answer!r:.80}; return True, False, or a text for a breach")
        return Verdict(self.name, cut.number, "held" if answer else "broken")


class Judge:
    """Asks a rule about one epoch after another. Not thread safe.

    Attributes:
        error: Why the last verdict is not known, if something was raised.
    """

    def __init__(self, rule: Rule, store: ObjectStore, registry: MessageRegistry) -> None:
        self._rule, self._store = rule, store
        self.series = Series(store, registry, rule.reads)
        self.error: BaseException | None = None

    def verdict(self, epoch: int, manifest: str | None = None) -> Verdict:
        """The verdict on an epoch, whose manifest must have this digest. Blocks."""
        self.error = None
        try:
            return self._rule(self.series.cut(read_outline(self._store, epoch, expected=manifest)))
        except BaseException as error:
            if isinstance(error, KeyboardInterrupt):
                raise
            self.error, file = error, getattr(getattr(self._rule.check, "__code__", None), "co_filename", "")
            lines = [line for frame, line in walk_tb(error.__traceback__) if frame.f_code.co_filename == file]
            where = f" in line {lines[-1]}" if lines else ""
            return Verdict(self._rule.name, epoch, "unknown", f"{type(error).__name__}{where}: {error}")


@overload
def rule(check: Check, /) -> Rule: ...
@overload
def rule(
    *,
    reads: Mapping[Any, Iterable[str]] | None = None,
    messages: Iterable[type] | None = None,
    otherwise: Literal["alert", "hold"] = "alert",
    name: str = "",
    timeout: float | str = 30,
) -> Callable[[Check], Rule]: ...
def rule(
    check: Check | None = None,
    /,
    *,
    reads: Mapping[Any, Iterable[str]] | None = None,
    messages: Iterable[type] | None = None,
    otherwise: Literal["alert", "hold"] = "alert",
    name: str = "",
    timeout: float | str = 30,
) -> Rule | Callable[[Check], Rule]:
    """Make a rule of a function that gets a cut. It returns True, or for a breach False or a text that describes it.

    Args:
        check: The function, if the decorator has no arguments.
        reads: Kind, or class of agents -> the fields that the rule reads. The cut has only these, and the messages to
            these kinds. Default: everything.
        messages: The cut has only messages of these types. Default: all, and the process must know their types.
        otherwise: ``hold`` keeps outputs back while the rule is not known to hold.
        name: Default: the function's.
        timeout: If the rule takes longer for an epoch, its verdict is not known.

    Raises:
        ConfigError: An argument is not valid, or a class has no such field.
    """
    if otherwise not in {"alert", "hold"}:
        raise ConfigError("otherwise", f"there is no {otherwise!r}; there are alert and hold")
    read = Reads(None if reads is None else {}, MessageRegistry(messages or ()), only_known=messages is not None)
    for kind, given in (reads or {}).items():
        fields = frozenset([given] if isinstance(given, str) else given)
        if isinstance(kind, type) and issubclass(kind, Agent):
            if missing := sorted(fields.difference(kind.__cleancut_fields__)):
                raise ConfigError("reads", f"{kind.__name__} has no field {missing[0]!r}")
            for handled in () if read.only_known else kind.__cleancut_handlers__:
                read.registry.add(handled)
        elif type(kind) is not str or "/" in kind:
            raise ConfigError("reads", f"{kind!r} is neither a kind nor a class of agents")
        assert read.fields is not None, "`reads` is given"
        read.fields[kind if isinstance(kind, str) else kind.kind] = fields

    def make(check: Check) -> Rule:
        called = name or getattr(check, "__name__", "").lower().lstrip("_")
        if not RULE_PATTERN.fullmatch(called):
            raise ConfigError("name", f"{called!r} cannot name a rule: give name=, of up to 58 of a-z, 0-9 and . _ -")
        if iscoroutinefunction(check):
            raise ConfigError("rules", f"{called} is async; a rule is a plain function, and runs on a thread")
        return Rule(check, called, read, otherwise, duration_ns("timeout", timeout))

    return make if check is None else make(check)


def listed_rules(given: Rule | Iterable[Rule]) -> tuple[Rule, ...]:
    """The rules of a program.

    Raises:
        ConfigError: One is no rule, two have the same name, or they are too many.
    """
    found: dict[str, Rule] = {}
    listed: Iterable[object] = [given] if callable(given) else given
    for each in listed:
        if not isinstance(each, Rule):
            raise ConfigError("rules", f"{getattr(each, '__name__', each)!r} is no rule: put @rule above the function")
        if found.setdefault(each.name, each) is not each:
            raise ConfigError("rules", f"two of them have the name {each.name}")
    if len(found) > RULES_MAX:
        raise ConfigError("rules", f"{len(found)} rules; a cluster has at most {RULES_MAX}")
    return tuple(found.values())


def judges_in(module: ModuleType, given: Rule | Iterable[Rule], store: ObjectStore) -> dict[Rule, Judge]:
    """For ``cleancut rules check``: a module's rules. They know the messages of the module's agents."""
    agents = [each for each in vars(module).values() if isinstance(each, type) and issubclass(each, Agent)]
    registry = MessageRegistry.of_agents(agents)
    return {each: Judge(each, store, registry) for each in listed_rules(given)}

"""The `rule` decorator, which declares an invariant over all agents, and the evaluation of rules."""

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
from participant.rules.cut import Caveats, CutSeries, EpochView, Reads
from protocol.control.rules import RULE_PATTERN, VerdictState
from protocol.epochs.stored import read_outline
from protocol.errors import ConfigError
from protocol.limits import RULES_MAX
from protocol.ports import ObjectStore

Check: TypeAlias = Callable[[EpochView], bool | str]


@dataclass(frozen=True)
class Verdict:
    """The result of checking a rule against one epoch. Truthy only if the rule held.

    Attributes:
        rule: The rule's name.
        epoch: The epoch number.
        state: ``held``, ``broken`` or ``unknown``.
        says: The rule's description of the violation, or why the result is unknown.
    """

    rule: str
    epoch: int
    state: VerdictState
    says: str = ""

    def __bool__(self) -> bool:
        return self.state == "held"


class Rule:
    """A function decorated with `rule`. Call it with a cut to get a `Verdict`."""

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
        """Evaluate the rule. Its exceptions propagate."""
        caveats = Caveats()
        answer: object = self.check(caveats.watch(self.reads.of(cut)))
        if not isinstance(answer, str) and type(answer).__name__ not in {"bool", "bool_"}:  # NumPy has its own
            raise TypeError(
                f"rule {self.name} returned {answer!r:.80}; return True, False, or a string describing the violation"
            )
        if caveats.doubts:
            return Verdict(self.name, cut.number, "unknown", f"its total is uncertain: {caveats.doubts[0]}")
        if isinstance(answer, str) or not answer:
            breach = answer if isinstance(answer, str) else ""
            return Verdict(self.name, cut.number, "broken", caveats.with_open_calls(breach))
        return Verdict(self.name, cut.number, "held")


class RuleEvaluator:
    """Evaluates one rule against successive epochs. Not thread-safe.

    Attributes:
        error: The exception that made the last verdict ``unknown``, if any.
    """

    def __init__(self, rule: Rule, store: ObjectStore, registry: MessageRegistry) -> None:
        self._rule = rule
        self._store = store
        self.series = CutSeries(store, registry, rule.reads)
        self.error: BaseException | None = None

    def verdict(self, epoch: int, manifest: str | None = None) -> Verdict:
        """Evaluate the rule against an epoch. `manifest` is the expected manifest digest. Blocking."""
        self.error = None
        try:
            return self._rule(self.series.cut(read_outline(self._store, epoch, expected=manifest)))
        except BaseException as error:
            if isinstance(error, KeyboardInterrupt):
                raise
            self.error = error
            file = getattr(getattr(self._rule.check, "__code__", None), "co_filename", "")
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
    """Declare a rule: a function that takes a cut and returns True, or False or a description if it is violated.

    Args:
        check: The function, if the decorator has no arguments.
        reads: Maps a kind or agent class to the fields that the rule reads. The cut contains only these fields, and
            the messages to these kinds. Default: everything.
        messages: The cut has only messages of these types. Default: all, and the process must know their types.
        otherwise: ``hold`` withholds outputs while the rule is not known to hold.
        name: The rule's name. Default: the function's name.
        timeout: Time limit per epoch. If it is exceeded, the verdict is ``unknown``.

    Raises:
        ConfigError: An argument is not valid, or a class has no such field.
    """
    if otherwise not in {"alert", "hold"}:
        raise ConfigError("otherwise", f"must be 'alert' or 'hold', got {otherwise!r}")
    read = Reads(None if reads is None else {}, MessageRegistry(messages or ()), only_known=messages is not None)
    for kind, given in (reads or {}).items():
        fields = frozenset([given] if isinstance(given, str) else given)
        if isinstance(kind, type) and issubclass(kind, Agent):
            if missing := sorted(fields.difference(kind.__cleancut_fields__)):
                raise ConfigError("reads", f"{kind.__name__} has no field {missing[0]!r}")
            if not read.only_known:
                for handled in kind.__cleancut_handlers__:
                    read.registry.add(handled)
        elif type(kind) is not str or "/" in kind:
            raise ConfigError("reads", f"{kind!r} is neither a kind nor a class of agents")
        assert read.fields is not None, "`reads` is given"
        read.fields[kind if isinstance(kind, str) else kind.kind] = fields

    def make(check: Check) -> Rule:
        rule_name = name or getattr(check, "__name__", "").lower().lstrip("_")
        if not RULE_PATTERN.fullmatch(rule_name):
            raise ConfigError(
                "name", f"invalid rule name {rule_name!r}: pass name= with up to 58 characters from a-z, 0-9 and . _ -"
            )
        if iscoroutinefunction(check):
            raise ConfigError(
                "rules", f"{rule_name} is async; a rule must be a plain function, because it runs on a thread"
            )
        return Rule(check, rule_name, read, otherwise, duration_ns("timeout", timeout))

    return make if check is None else make(check)


def listed_rules(given: Rule | Iterable[Rule]) -> tuple[Rule, ...]:
    """Validate and deduplicate a program's rules.

    Raises:
        ConfigError: An item is not a rule, two rules share a name, or there are too many.
    """
    by_name: dict[str, Rule] = {}
    listed: Iterable[object] = [given] if callable(given) else given
    for item in listed:
        if not isinstance(item, Rule):
            raise ConfigError(
                "rules", f"{getattr(item, '__name__', item)!r} is not a rule: put @rule above the function"
            )
        if by_name.setdefault(item.name, item) is not item:
            raise ConfigError("rules", f"two rules have the name {item.name}")
    if len(by_name) > RULES_MAX:
        raise ConfigError("rules", f"too many rules: got {len(by_name)}, but at most {RULES_MAX} are allowed")
    return tuple(by_name.values())


def evaluators_for(module: ModuleType, given: Rule | Iterable[Rule], store: ObjectStore) -> dict[Rule, RuleEvaluator]:
    """Create evaluators for ``cleancut rules check`` that can decode the messages of the module's agents."""
    agents = [value for value in vars(module).values() if isinstance(value, type) and issubclass(value, Agent)]
    registry = MessageRegistry.of_agents(agents)
    return {listed: RuleEvaluator(listed, store, registry) for listed in listed_rules(given)}

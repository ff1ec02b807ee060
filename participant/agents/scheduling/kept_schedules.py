"""Tells of the schedules that ``on_start`` has set for an agent, and that today's ``on_start`` would set otherwise.

To run ``on_start`` again could reach the world again. So only the arguments of its calls of ``every`` are worked out, from its source.
Where that fails, a digest of the code tells whether they may have changed.
"""

from __future__ import annotations

import ast
import inspect
import logging
import os
from collections import Counter
from contextlib import suppress
from datetime import timedelta
from functools import cached_property, lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from zoneinfo import ZoneInfo

from participant.agents.agent import Agent
from participant.agents.messaging.messages import is_message_type
from participant.agents.persistence.code_digest import code_names, start_digest, start_functions
from participant.agents.scheduling.schedules import read_schedule
from participant.agents.scheduling.timers import ticks
from participant.state.fields import Field
from protocol.envelope import BY_START, START_TYPE, schedule_in_words

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import CodeType, FunctionType

    from participant.agents.hosting.host import AgentHost
    from protocol.envelope import Envelope, Schedule, Timer

_HARMLESS: Final = (float, int, max, min, str, timedelta, ZoneInfo, os.getenv, os.environ.get)
_LOOKS_MAX: Final = 1_000
"""So many agents of one class are looked at in one process."""


class _Call(NamedTuple):
    key: str | None
    schedule: Schedule
    message: object
    """None: it is not known."""
    sure: bool
    """``on_start`` always comes to this call."""


def warn_of_kept(host: AgentHost) -> None:
    """Warn of each such schedule, once for a class."""
    cls: type = type(host.agent)
    told = _told(cls)
    told[""] += 1
    for sentence in kept_schedules(host) if told[""] <= _LOOKS_MAX else ():
        told[sentence] += 1
        if told[sentence] == 1:
            logging.getLogger("cleancut.participant").warning(
                "agent %s, perhaps like others of its kind, %s", host.id, sentence
            )


@lru_cache(1024)
def _told(_cls: type) -> Counter[str]:
    return Counter()


def kept_schedules(host: AgentHost) -> Iterator[str]:
    """A sentence for each, to stand behind the agent's name."""
    cls: type = type(host.agent)
    declared = host.agent.__cleancut_schedules__
    if any(message.type == START_TYPE for message, _ in host.mailbox):
        return
    read = [call for function in start_functions(cls) for call in _Reader(function, host.agent).calls()]
    calls, held = [call for call in read if call], ticks(host)
    for tick, timer in held:
        # Data of the releases does not say who has set a schedule.
        if not (timer.set_by or BY_START).startswith(BY_START) or timer.key in declared:
            continue
        rivals = [call for call in calls if _has_key(call, timer)]
        if any(_fits(host, call, tick, timer) for call in rivals) or timer.schedule is None:
            continue
        keeps = f"keeps the schedule {timer.key!r} as {schedule_in_words(timer.schedule)!r}"
        if rivals and (all(read) or rivals[-1].sure) and (rivals[-1].key or timer.set_by):
            new = rivals[-1].schedule
            other = "another message" if new == timer.schedule else repr(schedule_in_words(new))
            yield f"{keeps}; on_start would now set {other}. {_way_out(timer.key)}"
        elif timer.set_by not in {"", BY_START + start_digest(cls)}:
            yield (
                f"{keeps}; on_start has changed since, and is not seen to set it. {_way_out(timer.key)}. "
                f"To end it, call ctx.cancel_timer({timer.key!r}) in on_restored"
            )
    for call in calls:
        if call.sure and not _cancels(cls) and call.key not in declared:
            mine = [each for each in held if _has_key(call, each[1])]
            if not any(call.key or timer.set_by or _fits(host, call, tick, timer) for tick, timer in mine):
                new_one = call.key or schedule_in_words(call.schedule)
                yield f"lacks the schedule {new_one!r}, which on_start would set now. {_way_out(call.key or 'name')}"


def _way_out(key: str) -> str:
    return (
        f"on_start runs only once. A schedule follows the code if the class declares it: name = every(..., key={key!r})"
    )


def _has_key(call: _Call, timer: Timer) -> bool:
    return timer.key.startswith("every ") if call.key is None else call.key == timer.key


def _fits(host: AgentHost, call: _Call, tick: Envelope, timer: Timer) -> bool:
    with suppress(Exception):  # a message class's own validation may raise anything
        return call.schedule == timer.schedule and (
            call.message is None or host.registry.decode(tick.type, tick.version, tick.body) == call.message
        )
    return False


@lru_cache(1024)
def _cancels(cls: type) -> bool:
    """Whether an agent of this class may have ended a schedule itself."""
    methods = (inspect.unwrap(each) for _, each in inspect.getmembers_static(cls, inspect.isfunction))
    return any("cancel_timer" in code_names(each.__code__) for each in methods if inspect.isfunction(each))


class _Reader(dict[str, Any]):
    """Works out expressions of one method, and has its variables for that. It raises for what only a run would tell."""

    def __init__(self, function: FunctionType, agent: Agent) -> None:
        code = function.__code__
        super().__init__(dict.fromkeys(code.co_varnames[:1], agent), __call__=_call, __attribute__=_attribute)
        with suppress(ValueError):  # a variable has no value yet
            self.update(zip(code.co_freevars, (each.cell_contents for each in function.__closure__ or ()), strict=True))
        self._function, self._body = function, _body(code)
        self._first = function is inspect.unwrap(type(agent).on_start)

    def __missing__(self, name: str) -> object:
        code = self._function.__code__
        if name not in code.co_varnames + code.co_cellvars:
            raise KeyError(name)  # it is a global one
        nodes = [node for each in self._body for node in ast.walk(each) if isinstance(node, ast.Name)]
        (target,) = (node for node in nodes if node.id == name and isinstance(node.ctx, ast.Store))
        (value,) = (each.value for each in self._body if isinstance(each, ast.Assign) and target in each.targets)
        return self._value(value)

    def calls(self) -> Iterator[_Call | None]:
        """None: one whose key or times are not known."""
        if "every" in code_names(self._function.__code__):
            yield from self._calls(self._body, sure=self._first) if self._body else (None,)

    def _calls(self, statements: list[ast.stmt], *, sure: bool) -> Iterator[_Call | None]:
        for statement in statements:
            nodes = list(ast.walk(statement))
            found = [each for each in nodes if isinstance(each, ast.Call) and getattr(each.func, "attr", "") == "every"]
            if found and isinstance(statement, ast.If):
                with suppress(Exception):
                    yield from self._calls(
                        statement.body if self._value(statement.test) else statement.orelse, sure=sure
                    )
                    found = []
            yield from (self._call(each, sure=sure and each is getattr(statement, "value", None)) for each in found)
            sure &= not any(isinstance(each, ast.Return) for each in nodes)

    def _call(self, node: ast.Call, *, sure: bool) -> _Call | None:
        given = dict(zip(("schedule", "message"), node.args, strict=False)) | {
            str(k.arg): k.value for k in node.keywords
        }
        message, made = None, given.pop("message", ast.Constant(None))
        with suppress(Exception):
            # One with the time or a random id in it is another one at each reading, and not because of a deploy.
            message = first if (first := self._value(made)) == self._value(made) else None
        with suppress(Exception):
            values = {"zone": "UTC"} | {name: self._value(each) for name, each in given.items()}
            return _Call(values.pop("key", None), read_schedule(**values), message, sure)
        return None

    def _value(self, node: ast.expr) -> Any:  # noqa: ANN401 - the user's
        tree = ast.fix_missing_locations(_Guard().visit(ast.parse(ast.unparse(node), mode="eval")))
        return eval(compile(tree, "<on_start>", "eval"), self._function.__globals__, self)  # noqa: S307 - the program's own source


class _Guard(ast.NodeTransformer):
    """Leads each call through `_call`, and each attribute through `_attribute`."""

    def visit_Call(self, node: ast.Call) -> ast.expr:
        self.generic_visit(node)
        return ast.Call(ast.Name("__call__", ast.Load()), [node.func, *node.args], node.keywords)

    def visit_Attribute(self, node: ast.Attribute) -> ast.expr:
        return ast.Call(ast.Name("__attribute__", ast.Load()), [self.visit(node.value), ast.Constant(node.attr)], [])


def _call(function: Any, /, *arguments: object, **keywords: object) -> object:  # noqa: ANN401 - the user's
    if not (function in _HARMLESS or is_message_type(function)):
        raise LookupError(function)
    return function(*arguments, **keywords)


def _attribute(thing: object, name: str) -> object:
    # A saved field had another value when the agent began, and a property of the program may do anything.
    found = inspect.getattr_static(type(thing), name, None)
    if isinstance(found, Field | cached_property) or (
        isinstance(found, property) and found is not vars(Agent).get(name)
    ):
        raise LookupError(name)
    return getattr(thing, name)


@lru_cache(1024)
def _body(code: CodeType) -> list[ast.stmt]:
    """Empty if the source is not at hand."""
    with suppress(OSError, SyntaxError):
        source = inspect.getsource(code)
        for node in ast.walk(ast.parse(f"if 1:\n{source}" if source[0].isspace() else source)):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name == code.co_name:
                return node.body
    return []

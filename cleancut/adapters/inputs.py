"""Tells the requests and runs of a node or a tool apart by their input. `participant.agents.steps.inputs` has the rules."""

# ruff: noqa: ANN401 - the input of any run

from __future__ import annotations

import json
import textwrap
from collections.abc import Hashable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import is_dataclass
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import islice
from pathlib import PurePath
from types import MemberDescriptorType
from typing import Any, Final, NamedTuple, cast
from uuid import NAMESPACE_OID, UUID, uuid5

from blake3 import blake3

from cleancut.adapters.recording.requests import timeless
from cleancut.adapters.turns import Work, awaited, setting
from cleancut.adapters.values import is_of_the_program
from participant import current
from participant.agents.replay.lanes import LANE
from participant.agents.steps.nested import InnerContext
from participant.agents.steps.rules import INNER
from participant.effects.entries import plain_name
from participant.state.warn_once import warn_once

_ENDS: Final = 16
"""Of a longer list, so many items count at each end. A long conversation must cost no more than a short one."""
_VALUES_MAX: Final = 2_000
_DEPTH_MAX: Final = 8
_PREVIEW_CHARS: Final = 1_000
_SCALARS: Final = (str, bytes, int, float, Decimal, UUID, date, Enum, PurePath)
_SAYS: Final = ("content", "parts", "url", "data", "file_id")
"""The fields of a message or a file that count. The others have ids and times."""
_STEP: Final = "a {} gets its name"
RUN_NAMED: Final = _STEP.format("run")
_FIRST_STEPS: Final = {"graph": "node ", "task": "node ", "run": "model", "call": "tool "}
_SHOWN_CHARS: Final = 200
NAMES_ALL_RUNS: Final[ContextVar[object]] = ContextVar("cleancut step that names all runs", default=None)
"""A step whose ``model`` records are its own requests, and not those of an unnamed run of an earlier release."""


class Input(NamedTuple):
    """Digests of what a request or a run is given."""

    exact: str
    topic: str


def input_of(main: object, *also: object, subject: object = None, whole: bool = False) -> Input:
    """Digest the input of a call.

    Args:
        main: Counts in both digests, such as the last message.
        also: Counts in the exact digest, such as the model's name and all messages.
        subject: Counts in the topic, without its system messages.
        whole: The topic includes the program's objects and the middle of long lists.
    """
    exact = timeless(f"{_text(main)}\n{_text(also)}", datetime.now().astimezone())
    # The topic keeps every time of day. A fixed timestamp stops being the current time, which changes `exact`.
    topic = f"{_text(main, whole=whole)}\n{_text(subject, whole=whole, system=False)}"
    return Input(exact, blake3(topic.encode(errors="surrogatepass")).hexdigest(length=12))


def stay_awake_in_step() -> None:
    """Keep the turn in memory until the current step ends. After sleep, its code could build another input."""
    context = INNER.get()
    if isinstance(context, InnerContext):
        context.stays_awake = True


def is_message_dict(value: object) -> bool:
    """Whether a value is a chat message in the form of a dict."""
    match value:
        case {"role": str(role), "content": _} | {"type": str(role), "content": _}:
            return role in {"user", "human", "assistant", "ai", "system", "developer", "tool"}
        case _:
            return False


def _is_system_message(value: object) -> bool:
    match value:
        case {"role": str(role)} | tuple((str(role), _)):
            return role in {"system", "developer"}
        case _:
            return type(value).__name__ in {"SystemMessage", "SystemPromptPart"}


def _text(value: object, *, whole: bool = False, system: bool = True) -> str:
    return "\n".join(islice(_texts(value, _DEPTH_MAX, whole=whole, system=system), _VALUES_MAX))


def _texts(value: Any, depth: int, *, whole: bool = False, system: bool = True) -> Iterator[str]:
    """A message counts only by what it says. With `whole`, the program's other objects and the middle of lists count, too."""
    sort = _sort_of(cast("Hashable", type(value)))
    yield blake3(value).hexdigest() if type(value) is bytes else str(value) if sort == "scalar" else ""
    if not depth or sort == "scalar" or (sort in {"dict", "set"} and len(value) > _VALUES_MAX):
        return
    if sort == "list":
        if not system and isinstance(value, list):
            value = [item for item in value if not _is_system_message(item)]
        for each in value if whole or len(value) <= 2 * _ENDS else (len(value), *value[:_ENDS], *value[-_ENDS:]):
            yield from _texts(each, depth - 1, whole=whole, system=system)
    elif sort == "set":
        yield from sorted(str(each) for each in value if isinstance(each, _SCALARS))
    elif sort == "dict":
        if is_message_dict(value):  # LangGraph gives it a random id
            value = {key: item for key, item in value.items() if key != "id"}
        for pair in sorted(value.items(), key=lambda each: str(each[0])):
            yield from _texts(pair, depth, whole=whole, system=system)
    elif sort == "message":
        fields = _fields(value)
        yield from _texts([fields[name] for name in _SAYS if name in fields], depth, whole=whole, system=system)
    elif sort == "record":
        yield from _texts(_fields(value), depth - 1, whole=whole, system=system)
    elif whole and is_of_the_program(type(value)):
        # Its counters and lists change as it is used, so they do not say which object it is.
        known = [
            (name, each)
            for name, each in [*_fields(value).items()]
            if isinstance(each, str | UUID) or f"_{name}".endswith("_id")
        ]
        yield from _texts({name: each for name, each in known if not name.startswith("_")}, depth - 1)


@lru_cache(1024)
def _sort_of(cls: type) -> str:
    for sort, bases in (("scalar", _SCALARS), ("list", (list, tuple)), ("set", (set, frozenset)), ("dict", dict)):
        if issubclass(cls, bases):
            return sort
    if not (is_dataclass(cls) or hasattr(cls, "model_dump")):
        return ""
    return "message" if cls.__module__.startswith(("langchain_core.messages", "pydantic_ai.messages")) else "record"


def _fields(value: Any) -> Mapping[str, Any]:
    if fields := getattr(value, "__dict__", None):
        return cast("Mapping[str, Any]", fields)
    slots = (each for cls in type(value).__mro__ for each in vars(cls).values() if type(each) is MemberDescriptorType)
    return {each.__name__: getattr(value, each.__name__, None) for each in slots}


def _preview(value: object) -> str:
    """The start of an input, for operators. No word is cut, so that a secret is still recognized and hidden."""
    text = textwrap.shorten(_text(value)[:_PREVIEW_CHARS], _SHOWN_CHARS, break_long_words=False, break_on_hyphens=False)
    return f"({text!r})"


class _Name(Work):
    __cleancut_no_files__ = True

    async def drawn(self, _exact: str, token: str) -> str:
        return f"{uuid5(NAMESPACE_OID, token)} {self.blocking()}".rstrip()


class Naming:
    """Finds a name for a run that its steps can go by. The name is the result of a step, whose argument is the run's input.

    Make it in the task or thread that starts the run. `sort`: ``graph``, ``task``, ``run`` or ``call``.
    """

    def __init__(self, sort: str) -> None:
        self._sort, self._step, self._context = sort, _STEP.format(sort), INNER.get()
        self._lane = None if self._context is None else self._context.current_lane()
        self.memo: dict[str, str] = {}
        """Recorded with the name. After `name`, it has the value of the first run."""

    async def name(
        self,
        main: object,
        *also: object,
        subject: object = None,
        settings: object = None,
        recorded: bool = False,
        blocks: bool = False,
        secret: bool = False,
    ) -> str:
        """The run's name, or "" if it is known by its place because a handler or an earlier release started it.

        Args:
            main: As for `input_of`.
            also: As for `input_of`.
            subject: What the run is about, besides `main`. Default: `also`.
            settings: They distinguish runs that are otherwise equal. A deploy may change those outside `subject`.
            recorded: The input comes straight from recorded state, so sleep cannot change it.
            blocks: The caller is a thread.
            secret: Operators must not see `main`.
        """
        if self._context is None or self._context is not INNER.get() or self._is_stored():
            return ""
        if subject is None:
            subject = also
        if not recorded:
            stay_awake_in_step()
        given = input_of(main, *also, subject=subject, whole=True)
        memo = json.dumps(self.memo) if self.memo else ""
        shown = "()" if secret else _preview(main)
        function = _Name(lambda: memo, shown=shown, topic=given.topic).drawn
        texts = (_text(each, whole=True) for each in (main, *also, settings))
        whole = timeless("\n".join([given.exact, *texts]), datetime.now().astimezone())
        self._warn_of_twins(whole)
        options: dict[str, Any] = {"name": self._step, "repeatable": True, "intent": whole, "diverged": "replay"}
        with setting(LANE, self._lane):
            if blocks:
                record: str = current().blocking.step(function, given.exact, **options)
            else:
                record = await awaited(current().step, function, given.exact, **options)
        name, _, recorded_memo = record.partition(" ")
        self.memo = json.loads(recorded_memo or "{}")
        return name

    def _warn_of_twins(self, digest: str) -> None:
        """Two runs may differ in what cannot be read, such as a tool's closure or a library's object."""
        context: Any = self._context
        with setting(LANE, None):
            if context.before is not None and context.current_lane().count(digest):
                warn_once(
                    f"{plain_name(context.step_name)} runs again, and starts several {self._sort}s whose input looks the same. "
                    "They get their records by their order. Start them in a fixed order, or put what differs into their input"
                )

    def _is_stored(self) -> bool:
        """Whether steps of this sort are recorded without a name before them, as those of 3126c19 are."""
        context: Any = self._context
        if self._sort == "run" and NAMES_ALL_RUNS.get() is context:
            return False
        names = context.before.names.get(context.within, ()) if context.before else ()
        first = _FIRST_STEPS[self._sort]
        named = any(_STEP.format(sort) in names for sort, each in _FIRST_STEPS.items() if each == first)
        return not named and any(each.startswith(first) for each in names)

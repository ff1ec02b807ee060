"""Computes the digests that identify a model request or nested run inside a node or a tool.

On replay, `participant.agents.steps.inputs` uses them to find the call's record even if the order has changed.

A *lane* is the handler or one of its asyncio tasks, with a name that stays the same on replay.
"""

# ruff: noqa: ANN401 - the input of any run

from __future__ import annotations

import json
import textwrap
from collections.abc import Hashable, Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import is_dataclass
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from itertools import islice
from pathlib import PurePath
from types import FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, Final, NamedTuple, cast
from uuid import NAMESPACE_OID, UUID, uuid5

from blake3 import blake3

from cleancut.adapters.pinned import captured_by, is_cleancut_object, is_framework_object, prompts_and_functions
from cleancut.adapters.recording.requests import timeless
from cleancut.adapters.turns import Work, awaited, setting
from cleancut.adapters.values import is_user_defined
from participant import current
from participant.agents.replay.lanes import LANE
from participant.agents.steps.nested import InnerContext
from participant.agents.steps.rules import INNER
from participant.effects.entries import plain_name
from participant.state.warn_once import warn_once

_ENDS: Final = 16
"""How many items are digested at each end of a long list. This bounds the cost for a long conversation."""
_VALUES_MAX: Final = 2_000
_DEPTH_MAX: Final = 8
_CLOSURE_DEPTH_MAX: Final = 3
_CREDENTIALS: Final = ("api_key", "token", "secret", "password")
"""Suffixes of attributes that may differ in each process."""
_PREVIEW_CHARS: Final = 1_000
_SCALARS: Final = (str, bytes, int, float, Decimal, UUID, date, Enum, PurePath)
_CONTENT_FIELDS: Final = ("content", "parts", "url", "data", "file_id")
"""The fields of a message or a file that are digested. The others hold ids and timestamps."""
_STEP: Final = "a {} gets its name"
RUN_NAMED: Final = _STEP.format("run")
_FIRST_STEPS: Final = {"graph": "node ", "task": "node ", "run": "model", "call": "tool "}
_SHOWN_CHARS: Final = 200
NAMES_ALL_RUNS: Final[ContextVar[object]] = ContextVar("cleancut step that names all runs", default=None)
"""A step whose ``model`` records are its own requests, and not those of an unnamed run of an earlier release."""


class Input(NamedTuple):
    """Digests of the input of a request or a run."""

    exact: str
    """Covers the input except for the current time."""
    topic: str
    """Covers what the call is about. A call with another topic is never matched to a result automatically."""
    settings: bytes
    """Covers system prompts, closures and library objects, which only a deploy may change."""
    shown_settings: str = ""
    """The system prompts, for operators. Closures and objects are not shown, since they may hold secrets."""


def input_of(main: object, *also: object, subject: object = None, whole: bool = False, agent: object = None) -> Input:
    """Digest the input of a call.

    Args:
        main: Counts in both digests, such as the last message.
        also: Counts in the exact digest, such as the model's name and all messages.
        subject: Counts in the topic, without its system messages.
        whole: The topic includes the program's objects and the middle of long lists.
        agent: The agent or the graph nodes to run. Their prompts and closures count in the settings.
    """
    exact = timeless(f"{_text(main)}\n{_text(also)}", datetime.now().astimezone())
    # The topic keeps every time of day. A fixed timestamp stops being the current time, which changes `exact`.
    omitted: list[object] = []
    topic = f"{_text(main, whole=whole)}\n{_text(subject, whole=whole, omitted=omitted)}"
    settings = [*omitted, *prompts_and_functions(agent)]
    prompts = [value for value in settings if type(value) is str or _is_system_message(value)]
    return Input(
        exact,
        blake3(topic.encode(errors="surrogatepass")).hexdigest(length=12),
        _settings_digest(settings),
        _text(prompts),
    )


def _settings_digest(values: list[object]) -> bytes:
    texts = (text for value in values for text in _identity(value, _CLOSURE_DEPTH_MAX))
    text = "\n".join(islice(texts, _VALUES_MAX))
    if not text:
        return b""
    return blake3(timeless(text, datetime.now().astimezone()).encode()).digest(length=8)


def _identity(value: Any, depth: int) -> Iterator[str]:
    """Yield the texts that identify a setting. Lists and most dict entries are skipped, since tools modify them."""
    parts: list[object] = []
    cls: Any = type(value)
    if issubclass(cls, _SCALARS) or _is_system_message(value):
        yield _text(value)
    elif cls is FunctionType:
        parts = captured_by(value)
    elif cls is MethodType:
        parts = [value.__self__]
    elif cls is partial:
        parts = [value.func, *value.args, *value.keywords.values()]
    elif issubclass(cls, tuple):
        parts = list(value)
    elif issubclass(cls, dict):
        parts = [value[key] for key in sorted(value, key=str) if f"_{key}".endswith(("_id", "_name"))]
    elif is_framework_object(value):
        parts = prompts_and_functions(value)
    elif issubclass(cls, type | ModuleType) or is_cleancut_object(value):
        return
    elif cls.__hash__ not in (None, object.__hash__) and cls.__str__ is not object.__str__:
        # A value type, such as a URL or a database id, often has only private attributes.
        with suppress(Exception):
            yield str(value)
    else:
        fields = _identifying_fields(value)
        parts = [fields[name] for name in sorted(fields) if not name.endswith(_CREDENTIALS)]
    if depth:
        for part in parts:
            yield from _identity(part, depth - 1)


def _identifying_fields(value: object) -> dict[str, Any]:
    """Return an object's public strings and ids. Its counters and lists change with use, so they do not identify it."""
    return {
        name: field
        for name, field in list(_fields(value).items())
        if not name.startswith("_") and (isinstance(field, str | UUID) or f"_{name}".endswith("_id"))
    }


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


def _text(value: object, *, whole: bool = False, omitted: list[object] | None = None) -> str:
    return "\n".join(islice(_texts(value, _DEPTH_MAX, whole=whole, omitted=omitted), _VALUES_MAX))


def _texts(value: Any, depth: int, *, whole: bool = False, omitted: list[object] | None = None) -> Iterator[str]:
    """Flatten a value into strings. A message contributes only its content.

    With `whole`, user-defined objects and the middle of long lists are included. If `omitted` is given, system messages
    and library objects are collected there instead.
    """
    sort = _sort_of(cast("Hashable", type(value)))
    if type(value) is bytes:
        yield blake3(value).hexdigest()
    else:
        yield str(value) if sort == "scalar" else ""
    if not depth or sort == "scalar" or (sort in {"dict", "set"} and len(value) > _VALUES_MAX):
        return
    if sort == "list":
        if omitted is not None and isinstance(value, list):
            omitted.extend(filter(_is_system_message, value))
            value = [item for item in value if not _is_system_message(item)]
        for element in value if whole or len(value) <= 2 * _ENDS else (len(value), *value[:_ENDS], *value[-_ENDS:]):
            yield from _texts(element, depth - 1, whole=whole, omitted=omitted)
    elif sort == "set":
        yield from sorted(str(item) for item in value if isinstance(item, _SCALARS))
    elif sort == "dict":
        if is_message_dict(value):  # LangGraph gives it a random id
            value = {key: item for key, item in value.items() if key != "id"}
        for pair in sorted(value.items(), key=lambda entry: str(entry[0])):
            yield from _texts(pair, depth, whole=whole, omitted=omitted)
    elif sort == "message":
        fields = _fields(value)
        yield from _texts(
            [fields[name] for name in _CONTENT_FIELDS if name in fields], depth, whole=whole, omitted=omitted
        )
    elif sort == "record":
        yield from _texts(_fields(value), depth - 1, whole=whole, omitted=omitted)
    elif whole and is_user_defined(type(value)):
        yield from _texts(_identifying_fields(value), depth - 1)
    elif whole and omitted is not None:
        omitted.append(value)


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
    slots = (slot for cls in type(value).__mro__ for slot in vars(cls).values() if type(slot) is MemberDescriptorType)
    return {slot.__name__: getattr(value, slot.__name__, None) for slot in slots}


def _preview(main: object, system_prompts: str) -> str:
    """Return the start of an input, for operators. No word is cut, so that a secret is still recognized and hidden."""
    prompt, system = (
        textwrap.shorten(text[:_PREVIEW_CHARS], _SHOWN_CHARS, break_long_words=False, break_on_hyphens=False)
        for text in (_text(main), system_prompts)
    )
    return f"({prompt!r}, system={system!r})" if system else f"({prompt!r})"


class _Name(Work):
    __cleancut_no_files__ = True

    async def drawn(self, _exact: str, token: str) -> str:
        return f"{uuid5(NAMESPACE_OID, token)} {self.blocking()}".rstrip()


class Naming:
    """Gives a nested run a name that is stable across replays, so that its steps find their records.

    The name is the result of a step whose argument is the run's input. Create this object in the task or thread that
    starts the run. `sort` is ``graph``, ``task``, ``run`` or ``call``.
    """

    def __init__(self, sort: str) -> None:
        self._sort = sort
        self._step = _STEP.format(sort)
        self._context = INNER.get()
        self._lane = None if self._context is None else self._context.current_lane()
        self.memo: dict[str, str] = {}
        """Recorded with the name. After `name`, it has the value of the first run."""

    async def name(
        self,
        main: object,
        *also: object,
        subject: object = None,
        settings: object = None,
        agent: object = None,
        recorded: bool = False,
        blocks: bool = False,
        secret: bool = False,
    ) -> str:
        """Return the run's name, or "" if it is matched by position because a handler or an old release started it.

        Args:
            main: As for `input_of`.
            also: As for `input_of`.
            subject: What the run is about, besides `main`. Default: `also`.
            settings: Configuration that distinguishes otherwise equal runs, but may change between replays.
            agent: As for `input_of`.
            recorded: The input comes straight from recorded state, so sleep cannot change it.
            blocks: The caller is a thread.
            secret: Operators must not see `main`.
        """
        if self._context is None or self._context is not INNER.get() or self._has_unnamed_records():
            return ""
        if subject is None:
            subject = also
        if not recorded:
            stay_awake_in_step()
        digests = input_of(main, *also, subject=subject, whole=True, agent=None if recorded else agent)
        memo = json.dumps(self.memo) if self.memo else ""
        shown = "()" if secret else _preview(main, digests.shown_settings)
        function = _Name(lambda: memo, shown=shown, topic=digests.topic, settings=digests.settings).drawn
        texts = (_text(part, whole=True) for part in (main, *also, settings))
        intent = timeless("\n".join([digests.exact, *texts]), datetime.now().astimezone())
        turn_run: Any = cast("InnerContext", self._context).top.run
        if not turn_run.has_unversioned_records():  # releases before 0.4.0 recorded intents without the settings
            intent += digests.settings.hex()
        self._warn_of_equal_runs(intent)
        options: dict[str, Any] = {"name": self._step, "repeatable": True, "intent": intent, "diverged": "replay"}
        with setting(LANE, self._lane):
            if blocks:
                record: str = current().blocking.step(function, digests.exact, **options)
            else:
                record = await awaited(current().step, function, digests.exact, **options)
        name, _, recorded_memo = record.partition(" ")
        self.memo = json.loads(recorded_memo or "{}")
        return name

    def _warn_of_equal_runs(self, digest: str) -> None:
        """Warn of runs with equal digests. They may differ in something unreadable, such as a private attribute."""
        context: Any = self._context
        with setting(LANE, None):
            if context.before is not None and context.current_lane().count(digest):
                warn_once(
                    f"{plain_name(context.step_name)} runs again, and starts several {self._sort}s whose input looks "
                    "the same. They are matched by position. Start them in a fixed order, or make their inputs differ"
                )

    def _has_unnamed_records(self) -> bool:
        """Whether this step's runs were recorded without naming steps, as by releases before 0.3.0."""
        context: Any = self._context
        if self._sort == "run" and NAMES_ALL_RUNS.get() is context:
            return False
        names = context.before.names.get(context.within, ()) if context.before else ()
        first = _FIRST_STEPS[self._sort]
        named = any(_STEP.format(sort) in names for sort, prefix in _FIRST_STEPS.items() if prefix == first)
        return not named and any(name.startswith(first) for name in names)

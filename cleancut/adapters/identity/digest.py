"""Digests the input of a nested call, in time linear in its size."""

# ruff: noqa: ANN401 - the input of any run

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from enum import Enum
from itertools import chain
from typing import Any, Final, NamedTuple

from blake3 import blake3

from cleancut.adapters import pinned
from cleancut.adapters.identity import message_cache
from cleancut.adapters.identity.definitions import Definition
from cleancut.adapters.identity.parts import (
    MISSING,
    DefaultRecord,
    Parts,
    Shape,
    beyond_text,
    changed_keys,
    defaults_of,
    is_label,
    parts_of,
    shape_of,
)
from cleancut.adapters.identity.scope import Inherited, Scope
from cleancut.adapters.identity.tables import ROWS_MIN, table_texts
from cleancut.adapters.identity.watches import Watch
from cleancut.adapters.values import is_user_defined, unpacked
from participant.agents.steps.heuristics.fresh import split_variables

_CONTAINERS: Final = (Shape.SEQUENCE, Shape.SET, Shape.MAPPING)
_DATA: Final = (*_CONTAINERS, Shape.MESSAGE, Shape.RECORD, Shape.BINARY)
_ADDRESS: Final = re.compile(r" at 0x[0-9a-fA-F]+")
_TOOL: Final = "(tool) "
"""With its name, the template of a tool."""
_DIGITS: Final = re.compile(r"[0-9][0-9]")
_WORD_CHARS_MAX: Final = 100_000
_VARIABLES_MAX: Final = 2_000
"""A value with more dates and times counts literally, because each is compared with the clock for every request."""


class Digest(NamedTuple):
    """What the fingerprint of a value is made of. Unlike a `Fingerprint`, it does not depend on the clock."""

    literal: str
    """Covers everything. The records of release 0.4.0 depend on how this is computed."""
    template: str
    """Omits the `variables`, fields at their defaults, and the tools in lists and dicts."""
    variables: tuple[str, ...] = ()
    """The parts that have the form of a date or a clock reading."""


class ToolDigest(NamedTuple):
    """A tool that a request or a run offers to its model."""

    name: str
    definition: Digest
    bound: Digest
    """What its function acts on, such as an invoice in its closure."""


def _hash(text: str) -> str:
    return blake3(text.encode(errors="surrogatepass")).hexdigest(length=16)


def combine(label: str, digests: Iterable[Digest] = ()) -> Digest:
    """Digest a label and a sequence of digests."""
    literals, templates, groups = zip((label, label, ()), *digests, strict=True)
    literal = _hash("\n".join(literals))
    if templates == literals:
        return Digest(literal, literal)
    template = "\n".join(filter(None, templates))
    variables = tuple(chain.from_iterable(groups))
    if len(variables) > _VARIABLES_MAX:
        return Digest(literal, _hash("\n".join([template, *variables])))
    return Digest(literal, _hash(template), variables)


def _blocks(sequence: Iterable[Any]) -> list[list[Any]]:
    items = list(sequence)
    size = message_cache.BLOCK_ITEMS
    return [items[start : start + size] for start in range(0, len(items), size)]


def _sequence(items: list[Digest]) -> Digest:
    blocks = [combine("sequence", block) for block in _blocks(items)]
    whole = blocks[0] if len(blocks) == 1 else combine("blocks", blocks)
    without_tools = [item for item in items if not item.template.startswith(_TOOL)]
    if len(without_tools) == len(items):
        return whole
    return _sequence(without_tools)._replace(literal=whole.literal)


class Digester:
    """Digests the input of one call, and adds the mutable objects that it reads to `watches`."""

    def __init__(self, scope: Scope, watches: dict[int, Watch]) -> None:
        self._scope = scope
        self._watches = watches
        self._in_deps: set[int] = set()
        self._tables: dict[Watch, Digest | None] = {}
        self._defaults: dict[type, dict[str, Digest]] = {}
        self.tools: list[ToolDigest] = []
        """The tools that were read. They are compared one by one, so that a deploy may add or edit some."""
        self._seen: dict[tuple[int, bool, bool], tuple[object, Digest]] = {}
        """The reference to each value keeps its `id` from being reused."""

    def data(self, value: object) -> Digest:
        """Digest messages or a graph's state. Plain data counts by its current value, wherever it comes from."""
        return self._digest(value, as_data=True)

    def objects(self, value: object) -> Digest:
        """Digest agents, tools, models and settings."""
        return self._digest(value, as_data=False)

    def deps(self, value: object) -> Digest:
        """Digest ``deps`` or a context. Plain data from startup is read too, since the caller may have filled it in."""
        pending = [value]
        for part in pending:
            is_inherited = id(part) in self._scope.services or self._as_inherited(part)
            if shape_of(part) in _DATA and not is_inherited and id(part) not in self._in_deps:
                self._in_deps.add(id(part))
                if self._watched_table(part) is None:
                    pending.extend(self._watch(part).parts().values())
        return self.objects(value)

    def _digest(self, value: Any, *, as_data: bool, is_prompt: bool = False) -> Digest:
        if type(value) is str:
            return self._prompt(value) if is_prompt else self._text(value)
        shape = shape_of(value)
        if shape is Shape.SCALAR:
            return self._scalar(value)
        as_data = shape is Shape.MESSAGE or (as_data and (shape in _DATA or pinned.is_document(value)))
        key = id(value), as_data, is_prompt
        if key not in self._seen:
            self._seen[key] = value, Digest("cycle", "cycle")
            digest = self._composite(value, shape, as_data=as_data, is_prompt=is_prompt)
            if not as_data and id(value) not in self._in_deps and (name := pinned.tool_name(value)):
                digest = self._set_tool_aside(name, value, digest)
            self._seen[key] = value, digest
        return self._seen[key][1]

    def _prompt(self, text: str) -> Digest:
        if name := self._scope.definitions.strings.get(text):
            return combine(f"prompt {name}")
        if source := self._scope.rendered.get(text):
            template, variables = source
            return combine("rendered", [self.objects(template), self.data(variables)])
        return self._text(text)

    def _literal(self, text: str) -> str:
        return f"{len(text)}:{text}"

    def _text(self, text: str, label: str = "") -> Digest:
        literal = label + self._literal(text)
        is_encoded_file = len(text) > _WORD_CHARS_MAX and " " not in text
        if is_encoded_file or not _DIGITS.search(text):
            return Digest(literal, literal)
        template, variables = split_variables(text)
        return Digest(literal, f"{label}{len(template)}:{template}", variables)

    def _scalar(self, value: Any) -> Digest:
        if isinstance(value, str):
            return self._text(str.__str__(value))
        if isinstance(value, bytes):
            text = blake3(value).hexdigest()
        elif type(value) is int:
            text = hex(value)  # `str` refuses very large integers
        elif isinstance(value, Enum):
            text = value.name if type(value).__members__.get(value.name) is value else repr(value.value)
        else:
            text = _ADDRESS.sub("", str(value)) + beyond_text(value)
        return self._text(str(text), f"{type(value).__name__} ")

    def _composite(self, value: Any, shape: Shape, *, as_data: bool, is_prompt: bool) -> Digest:
        if as_data and shape in _CONTAINERS and len(value) >= ROWS_MIN:
            table = self._table(shape, parts_of(value))
            if table is not None:
                return table
        if as_data and shape is Shape.SEQUENCE and len(value) > message_cache.BLOCK_ITEMS:
            return combine("blocks", map(self._block, _blocks(value)))
        if as_data:
            digests = self._each(parts_of(value), pinned.prompt_keys(value), as_data=True)
        elif inherited := self._as_inherited(value):
            return self._mapping("inherited", self._changes(inherited))
        elif id(value) not in self._in_deps and (definition := self._scope.definition_of(value)):
            return self._named(definition)
        elif table := self._watched_table(value):
            return table
        else:
            digests = self._watched_parts(value, is_prompt=is_prompt)
        if shape is Shape.SEQUENCE:
            return _sequence(list(digests.values()))
        label = shape.name if shape in _CONTAINERS else type(value).__name__
        return self._mapping(label, digests, value)

    def _table(self, shape: Shape, rows: Parts) -> Digest | None:
        texts = table_texts(shape, rows)
        if texts is None:
            return None
        whole, without_defaults = texts
        return combine("table", [self._text(without_defaults)._replace(literal=self._literal(whole))])

    def _watched_table(self, value: object) -> Digest | None:
        """Digest a value if it is a table. Rows that steps add or remove are hidden, but edits inside a row are not."""
        shape = shape_of(value)
        if shape not in _CONTAINERS:
            return None
        watch = self._watch(value)
        if watch not in self._tables:
            self._tables[watch] = None if watch.restored else self._table(shape, watch.parts())
        return self._tables[watch]

    def _block(self, items: list[object]) -> Digest:
        if cached := message_cache.lookup(items):
            return Digest(*cached)
        digest = combine("sequence", map(self.data, items))
        message_cache.store(items, digest)
        return digest

    def _each(self, parts: Parts, prompts: Iterable[object] = (), *, as_data: bool = False) -> dict[Any, Digest]:
        return {key: self._digest(part, as_data=as_data, is_prompt=key in prompts) for key, part in parts.items()}

    def _mapping(self, label: str, digests: dict[Any, Digest], owner: object = None) -> Digest:
        """Digest the entries of a dict, or the attributes of `owner`."""
        omitted = self._at_defaults(owner, digests)
        entries = []
        for key, digest in digests.items():
            name = self.data(key)
            if key in omitted or (type(key) is str and digest.template == _TOOL + key):
                entries.append((Digest(name.literal, ""), Digest(digest.literal, "")))
            else:
                entries.append((name, digest))
        return combine(label, chain.from_iterable(sorted(entries)))

    def _at_defaults(self, owner: object, digests: dict[Any, Digest]) -> set[object]:
        """Return the fields at their defaults. This compares digests, which hide the changes that steps have made."""
        shape = shape_of(owner)
        if shape is Shape.OBJECT:
            # A plain class declares no defaults, and None is how one adds an optional attribute.
            return {name for name, digest in digests.items() if digest == self.data(None)}
        if shape is not Shape.RECORD:
            return set()
        cls: Any = type(owner)
        if cls not in self._defaults:
            self._defaults[cls] = {name: self._default(default) for name, default in defaults_of(cls).items()}
        return {
            name
            for name, default in self._defaults[cls].items()
            if name in digests
            and (digests[name].template, digests[name].variables) == (default.template, default.variables)
        }

    def _default(self, default: object) -> Digest:
        return combine(default.class_name) if type(default) is DefaultRecord else self.data(default)

    def _set_tool_aside(self, name: str, tool: object, definition: Digest) -> Digest:
        bound = combine("nothing")
        if self._scope.definition_of(tool) is None:
            bound = definition if is_user_defined(type(tool)) else self.objects(pinned.behind_tool(tool))
        self.tools.append(ToolDigest(name, definition, bound))
        return Digest(definition.literal, _TOOL + name)

    def _watch(self, value: object) -> Watch:
        watch = self._scope.watch(value)
        self._watches[id(value)] = watch
        return watch

    def _watched_parts(self, value: object, *, is_prompt: bool = False) -> dict[Any, Digest]:
        """Digest each part as a replay will see it."""
        if shape_of(value) is Shape.CALLABLE:
            return self._each(parts_of(value))
        watch = self._watch(value)
        parts = watch.parts()
        is_list_of_prompts = is_prompt and shape_of(value) is Shape.SEQUENCE
        digests = self._each(parts, parts if is_list_of_prompts else pinned.prompt_keys(value))
        actual = parts_of(value) if watch.restored else {}
        for key, encoded in watch.restored.copy().items():
            # What a running tool has changed so far is in no record yet.
            digests[key] = self.data(unpacked(encoded) if watch.running_steps and encoded else actual.get(key, MISSING))
        return digests

    def _named(self, definition: Definition) -> Digest:
        value = definition.value
        shape = shape_of(value)
        parts: Parts = {}
        if definition.original is not None:
            parts = dict(self._edits(definition, set()))
        elif shape in {Shape.RECORD, Shape.OBJECT, Shape.MAPPING, Shape.CELL}:
            parts = {key: part for key, part in parts_of(value).items() if is_label(value, key, part)}
        return self._mapping(f"defined {definition.name}", self._each(parts), value)

    def _edits(self, definition: Definition, seen: set[int]) -> Iterator[tuple[str, object]]:
        """Yield what the program has assigned in a framework's object since startup, such as an agent's prompt."""
        value = definition.value
        if definition.original is None or id(value) in seen:
            return
        seen.add(id(value))
        parts = parts_of(value)
        is_custom = is_user_defined(type(value))  # a custom model or tool may keep counters and logs
        for key in changed_keys(definition.original, parts):
            if not is_custom or is_label(value, key, parts.get(key)):
                yield f"{definition.name} {key!r}", parts.get(key, MISSING)
        if is_custom:
            return
        for part in parts.values():
            if inner := self._scope.definition_of(part):
                yield from self._edits(inner, seen)

    def _as_inherited(self, value: object) -> Inherited | None:
        inherited = self._scope.inherited
        return inherited if inherited is not None and inherited.value is value else None

    def _changes(self, inherited: Inherited) -> dict[Any, Digest]:
        """Digest the parts that have changed since the step began."""
        value = inherited.value
        parts = self._watch(value).parts()
        replaced = changed_keys(inherited.original, parts)
        if inherited.saved is None:
            if shape_of(value) not in _DATA:
                replaced = [key for key in replaced if is_label(value, key, parts.get(key))]
            return self._each({key: parts.get(key) for key in replaced})
        changes = {}
        for key, digest in self._watched_parts(value).items():
            encoded = inherited.saved.get(key)
            has_changed = key in replaced if encoded is None else digest.literal != self.data(unpacked(encoded)).literal
            if has_changed:
                changes[key] = digest
        return changes

"""One agent of an epoch as a JSON document, whole or page by page."""

from __future__ import annotations

import json
from heapq import nsmallest
from typing import TYPE_CHECKING, Any

import msgspec

from protocol.errors import ConfigError
from protocol.offline.reader import AgentState, EpochReader, shown

if TYPE_CHECKING:
    from protocol.envelope import Envelope
    from protocol.epochs.dead_letters import Letter
    from protocol.epochs.manifest import AgentSnapshot, FieldRef, Manifest
    from protocol.ports import ObjectStore


class Page(msgspec.Struct, frozen=True, kw_only=True):
    """Selects the entries of each map and list to return. Maps are paginated in key order."""

    field: str | None = None
    key: str | None = None
    """A text as it is, or any key as JSON."""
    offset: int = 0
    limit: int | None = None


def is_key(wanted: str, key: object) -> bool:
    """Whether `Page.key` names this key."""
    return wanted in (key, json.dumps(shown(key), ensure_ascii=False))


class Pager:
    """Slices one page from maps and lists, and records their total sizes."""

    def __init__(self, page: Page) -> None:
        self._page = page
        self.more = False
        self.counts: dict[str, int] = {}

    def of_field(self, name: str, value: Any) -> Any:  # noqa: ANN401 - plain data
        """The page's part of a field."""
        if not isinstance(value, list | dict):
            return value
        self.counts[name] = len(value)
        if isinstance(value, list):
            return self.part(value)
        if (wanted := self._page.key) is not None:
            return {key: value[key] for key in value if is_key(wanted, key)}
        if self._page.limit is None and not self._page.offset:
            return value
        numbers = all(isinstance(key, int | float) for key in value)
        # Sorting a million keys for one page would hold the GIL, and so block the agents, for a second.
        wanted_keys = len(value) if self._page.limit is None else self._page.offset + self._page.limit + 1
        return {key: value[key] for key in self.part(nsmallest(wanted_keys, value, key=None if numbers else str))}

    def part[T](self, entries: list[T]) -> list[T]:
        """The page's part of a list."""
        end = len(entries) if self._page.limit is None else self._page.offset + self._page.limit
        self.more |= end < len(entries)
        return entries[self._page.offset : end]


class PageReader(EpochReader):
    """Reads one page of one agent. It decodes whole fields and lists for that."""

    def __init__(self, store: ObjectStore, manifest: Manifest, page: Page) -> None:
        super().__init__(store, manifest)
        self._page = page
        self._pager = Pager(page)
        self._fields: dict[str, Any] = {}

    def state_page(self, agent: str) -> dict[str, Any]:
        """The agent's document, with pagination metadata."""
        document = self.document(agent)
        record = self.agent_snapshot(agent)
        for timer in document["timers"]:
            timer["in_ms"] = timer["in_ns"] // 1_000_000
        for question in document["questions"]:
            question["left_ms"] = None if question["left_ns"] is None else question["left_ns"] // 1_000_000
        keyed = [field.name for field in record.fields if field.shape == "keyed" and field.name in self._pager.counts]
        return {
            **document,
            # keyed field -> list of [key, value], whatever the keys are, and also if it is empty
            "keyed": {name: shown(list(self._fields[name].items())) for name in keyed},
            "counts": self._pager.counts,  # field that is a map or list -> its entries, on all pages
            "mailbox_count": record.mailbox_count,  # on all pages
            "timers_count": record.timers_count,  # on all pages
            "dead_letters_count": record.letters_count,  # on all pages
            "more": self._pager.more,  # whether there is a next page
        }

    def state(self, agent: str) -> AgentState:
        """The page's part of the state. Raises `ConfigError` for a field that is not there."""
        whole = super().state(agent)
        wanted = self._page.field
        if wanted is not None and wanted not in whole.fields:
            raise ConfigError(
                "field", f"{agent} has no saved field {wanted[:80]!r}; it has {', '.join(whole.fields) or 'none'}"
            )
        self._fields = {
            name: self._pager.of_field(name, value) for name, value in whole.fields.items() if wanted in {None, name}
        }
        return msgspec.structs.replace(whole, fields=self._fields)

    def field(self, agent: str, field: FieldRef) -> Any:  # noqa: ANN401 - any value
        """Return None for a field that the page leaves out, without reading it."""
        return super().field(agent, field) if self._page.field in {None, field.name} else None

    def part_in_page(self, record: AgentSnapshot) -> AgentSnapshot:
        """Return a record with only what this page reads."""
        if not self._page.field:
            return record
        fields = tuple(field for field in record.fields if field.name == self._page.field)
        return msgspec.structs.replace(record, fields=fields, mailbox=(), timers=(), letters=())

    def mailbox(self, agent: str) -> list[Envelope]:
        """Return this page of the mailbox."""
        return [] if self._page.field else self._pager.part(super().mailbox(agent))

    def timers(self, agent: str) -> list[tuple[int, Envelope]]:
        """Return this page of the timers."""
        return [] if self._page.field else self._pager.part(super().timers(agent))

    def dead_letters(self, agent: str) -> list[Letter]:
        """Return this page of the dead letters."""
        return [] if self._page.field else self._pager.part(super().dead_letters(agent))

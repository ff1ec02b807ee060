"""The client's side of a search (`protocol.offline.agent_search`): it builds the query, and decodes the pages.

With the agents' class, values get their declared types. An agent that only the class can read, such as a sleeper that
has missed a migration, is loaded into a scratch agent here. Nothing is unpickled, and nothing is saved.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Iterable, Mapping
from copy import copy
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
from msgspec.structs import replace

from participant.agents.agent import Agent, field_value
from participant.agents.persistence.loading import load_fields, needs_turn, scratch_agent
from participant.agents.persistence.migrations import SavedField
from participant.agents.steps.rules import nanoseconds
from participant.agents.versions.declared_state import declared_state
from participant.clients.found_agents import FoundAgent, NextPage, ResultPage
from participant.clients.search_values import where_as_json
from participant.runtime.api.calling.api_link import NOT_REACHED, UNKNOWN_OUTCOME
from participant.runtime.base.threads import in_thread
from participant.state.encoding.saved_names import attribute_of
from protocol.epochs.contents import decode_value
from protocol.errors import ConfigError, Refused, describe
from protocol.offline.agent_search import (
    CLIENT_BYTES_MAX,
    CLIENT_ROWS_MAX,
    ROWS_MAX,
    AgentQuery,
    FoundPage,
    MatchingAgent,
    UnreadableAgent,
    parse_order,
    parse_paths,
    read_query,
)
from protocol.offline.field_filter import PartialRecord
from protocol.offline.field_values import UnreadableField, item_of, without_marks
from protocol.offline.reader import shown
from protocol.offline.search_order import Order, Ranking
from protocol.values.field_types import NIL, FieldType

if TYPE_CHECKING:
    from participant.clients.backend import Backend
    from protocol.offline.field_paths import FieldPath


class Decoded(NamedTuple):
    """A page with the values of its agents."""

    agents: list[FoundAgent]
    unreadable: dict[str, str]
    """Why each of the undecided agents cannot be read."""
    ranks: dict[str, str]
    """By agent, if their class has read an ordered search."""


class _Ranked(NamedTuple):
    """A match of an ordered search. Without `found`, its class cannot decode it, for the reason `why`."""

    agent: str
    found: FoundAgent | None
    why: str
    unhandled: int


class SearchPages:
    """Fetches the pages of one search, all from the epoch of the first. The arguments are those of `Client.agents`."""

    def __init__(
        self,
        backend: Backend,
        kind: type[Agent] | str,
        *,
        where: Mapping[str, object],
        fields: Iterable[str],
        order_by: object,
        limit: int | None,
        epoch: int | str | None,
        timeout: float | None,
    ) -> None:
        is_class = isinstance(kind, type) and issubclass(kind, Agent)
        if not is_class and not isinstance(kind, str):
            raise ConfigError("kind", f"give an agent's class or the name of its kind, not {kind!r:.80}")
        if isinstance(fields, str):
            raise ConfigError("fields", f"give a list of names, such as [{fields!r}]")
        if order_by is not None and not (isinstance(order_by, str) and order_by):
            raise ConfigError(
                "order_by", f'give one field, as "owed" or for the largest first "-owed", not {order_by!r:.80}'
            )
        if limit is not None and (type(limit) is not int or limit < 1):
            raise ConfigError("limit", f"give a number from 1, or None for all matches, not {limit!r:.80}")
        if timeout is not None:
            nanoseconds(timeout, "agents")
        self._backend = backend
        self._timeout = timeout
        # A class also runs the agents of the kinds from which it was renamed.
        self._kinds = [kind] if isinstance(kind, str) else sorted(kind.__cleancut_kinds__)
        first, *self._later_kinds = self._kinds
        self._left = limit
        """How many more agents are wanted."""
        self._ranking: Ranking[_Ranked] | None = None
        """In an ordered search: the first matches of the ranges so far."""
        self._cls = None if isinstance(kind, str) else kind
        wanted = where_as_json(where, first, None if self._cls is None else declared_state(self._cls).fields)
        body = {"kind": first, "where": wanted, "fields": list(fields), "order_by": order_by or "", "epoch": epoch}
        rows_max = CLIENT_ROWS_MAX if order_by else ROWS_MAX
        self._use(read_query(body | {"limit": min(limit or rows_max, rows_max)}))

    def _use(self, query: AgentQuery) -> None:
        self._reader = None if self._cls is None else ClassReader(self._cls, query)
        self._query = query if self._reader is None else replace(query, declared=self._reader.declared)

    def begin(self, epoch: int, *, only_counts: bool) -> NextPage:
        """Start a pass over the pages; see `BeginPages`."""
        return copy(self)._start(epoch, only_counts=only_counts)  # noqa: SLF001 - a copy of this

    def _start(self, epoch: int, *, only_counts: bool) -> NextPage:
        query = replace(self._query, epoch=epoch or self._query.epoch)
        if only_counts:
            query = replace(query, fields=[], order_by="", limit=ROWS_MAX)
            self._left = None
        self._use(replace(query, range_after="") if query.order_by else query)
        return self._next_range if query.order_by else self._next_page

    async def _read(self) -> tuple[FoundPage, Decoded]:
        page = await self._request()
        if (reader := self._reader) is not None:
            # The caller's event loop may also run agents.
            return page, await in_thread(lambda: reader.read(page))
        agents = [_found(row.agent, row.fields, page.epoch) for row in page.agents]
        return page, Decoded(agents, {row.agent: row.why for row in page.unreadable}, {})

    def _move_past(self, page: FoundPage) -> bool:
        """Point the query at the ids after a page or a range. Return whether there are any."""
        kind = self._query.kind
        more = page.more or bool(self._later_kinds)
        if more and not page.more:
            kind, *self._later_kinds = self._later_kinds
        cursor = {"range_after" if self._query.order_by else "after": page.after or ""}
        self._query = replace(self._query, epoch=page.epoch, kind=kind, **cursor)
        return more

    async def _next_page(self) -> ResultPage:
        page, (agents, unreadable, _) = await self._read()
        more = self._move_past(page)
        # Agents that only their class can read fill pages too, so small pages could take a request for each of them.
        self._query = replace(self._query, limit=ROWS_MAX)
        if self._left is not None and len(agents) >= self._left:
            agents = agents[: self._left]
            unreadable = {agent: why for agent, why in unreadable.items() if agent < agents[-1].agent}
            more = False
        elif self._left is not None:
            self._left -= len(agents)
        return ResultPage(page.epoch, agents, unreadable, more, unhandled_of(page, agents, unreadable))

    async def _next_range(self) -> ResultPage:
        """Read one range of an ordered search. The agents come with the last range, and then the next pass begins."""
        if self._ranking is None:
            self._ranking = Ranking(self._query.limit, self._query.after, CLIENT_BYTES_MAX)
        ranking = self._ranking
        page, decoded = await self._read()
        ranking.cut_at(page.cutoff)
        found = {agent.agent: agent for agent in decoded.agents}
        ranks = decoded.ranks | {row.agent: row.rank for row in page.agents}
        for row in _rows_of(page):
            if row.agent in found or isinstance(row, MatchingAgent):
                ranked = _Ranked(row.agent, found.get(row.agent), decoded.unreadable.pop(row.agent, ""), row.unhandled)
                ranking.add(ranks[row.agent], ranked, len(msgspec.json.encode(row)))
        # Every pass meets the same agents without a rank.
        unreadable = {} if self._query.after else decoded.unreadable
        if self._move_past(page):
            return ResultPage(page.epoch, [], unreadable, more=True, unhandled=None if page.unhandled is None else 0)
        first = ranking.rows()
        agents = [ranked.found for ranked in first if ranked.found is not None]
        unreadable |= {ranked.agent: ranked.why for ranked in first if ranked.found is None}
        unhandled = None if page.unhandled is None else sum(ranked.unhandled for ranked in first)
        return ResultPage(page.epoch, agents, unreadable, self._begin_next_pass(ranking.cutoff, len(agents)), unhandled)

    def _begin_next_pass(self, cursor: str, returned: int) -> bool:
        """Return whether more agents are wanted, and there are some."""
        self._ranking = None
        if self._left is not None:
            self._left -= returned
        if not cursor or self._left == 0:
            return False
        first, *self._later_kinds = self._kinds
        limit = min(self._left or CLIENT_ROWS_MAX, CLIENT_ROWS_MAX)
        self._query = replace(self._query, kind=first, after=cursor, range_after="", limit=limit)
        return True

    async def _request(self) -> FoundPage:
        """Ask for a page, and wait out a restart or a deploy, during which no epoch can be taken."""
        why = "`cleancut status` shows whether the cluster runs and takes epochs"
        try:
            async with asyncio.timeout(self._timeout):
                while True:
                    try:
                        return await self._backend.find_agents(self._query)
                    except Refused as error:
                        if error.code not in {"not-ready", "busy", NOT_REACHED, UNKNOWN_OUTCOME}:
                            raise
                        why = str(error)
                    await self._backend.pause()
        except TimeoutError:
            remedy = "To search a stopped cluster, use `cleancut agent list --where`"
            if self._query.epoch is None:
                remedy += '. With epoch="latest" no new epoch is needed, and a client with database= needs no worker'
            raise Refused(NOT_REACHED, f"the search has no result after {self._timeout} s: {why}. {remedy}") from None


class ClassReader:
    """Decodes pages with the agents' class. Values get their declared types, unless `as_json` is set."""

    def __init__(self, cls: type[Agent], query: AgentQuery, *, as_json: bool = False) -> None:
        self._cls = cls
        self._as_json = as_json
        whole = declared_state(cls)
        self._conditions, self._paths = parse_paths(query, whole.fields)
        # Of the other fields only the names matter, and a request's size is limited.
        used = {condition.path.root for condition in self._conditions} | {path.root for path in self._paths}
        self._order = parse_order(query, whole.fields)
        if self._order is not None:
            used.add(self._order.path.root)
        fields = {name: declared if name in used else FieldType() for name, declared in whole.fields.items()}
        self.declared = replace(whole, fields=fields)

    def read(self, page: FoundPage) -> Decoded:
        """Decode a page, and decide about the agents that only their class can read. The result is sorted by id."""
        agents = []
        unreadable = {}
        ranks = {}
        for row in sorted(_rows_of(page), key=attrgetter("agent")):
            try:
                values = self._decoded(row) if isinstance(row, MatchingAgent) else self._loaded(row)
                if values is not None:
                    if self._order is not None:
                        ranks[row.agent] = self._rank(self._order, row, values)
                    fields = {path.text: self._value_at(path, values[path.root], row.agent) for path in self._paths}
                    agents.append(_found(row.agent, fields, page.epoch))
            except PartialRecord:
                raise
            except UnreadableField as error:
                unreadable[row.agent] = str(error)
            except Exception as error:  # noqa: BLE001 - migrations and validators may raise anything
                unreadable[row.agent] = describe(error)
        return Decoded(agents, unreadable, ranks)

    def _rank(self, order: Order, row: MatchingAgent | UnreadableAgent, values: dict[str, object]) -> str:
        if isinstance(row, MatchingAgent):
            return row.rank
        name = order.path.root
        return order.rank(self._as_saved(name, values[name], row.agent), row.agent)

    def _value_at(self, path: FieldPath, value: object, agent: str) -> object:
        if not self._as_json:
            return _follow(path, value)
        return shown(path.follow(without_marks(self._as_saved(path.root, value, agent))))

    def _as_saved(self, name: str, value: object, agent: str) -> object:
        """Convert a field's value to the plain data that a coordinator would read."""
        spec = self._cls.__cleancut_fields__.get(name)
        if spec is None or value is None:
            return value
        return decode_value(spec.schema.encode(value, agent, name), name)

    def _decoded(self, row: MatchingAgent) -> dict[str, object]:
        values = {}
        for name, encoded in row.fields.items():
            data = base64.b64decode(encoded)
            spec = self._cls.__cleancut_fields__.get(name)
            values[name] = decode_value(data, name) if spec is None or data == NIL else spec.schema.decode_loaded(data)
        return values

    def _loaded(self, row: UnreadableAgent) -> dict[str, object] | None:
        """Load an agent's state as its host would. Returns None if it does not match."""
        if row.saved is None or self._cls.__cleancut_captures__ or self._cls.serializer == "cloudpickle":
            raise UnreadableField(row.why)
        agent = scratch_agent(self._cls, row.agent)
        if needs_turn(agent, row.state_version):
            raise UnreadableField("its migration is async, so it runs only when the agent gets a message")
        saved = {
            name: SavedField(field.shape, "msgpack", field.segments, field.removed, field.preserved, field.checked)
            for name, field in row.saved.items()
        }
        load_fields(agent, saved, row.state_version, allowed=None)
        for condition in self._conditions:
            name = condition.path.root
            if not condition.holds(self._as_saved(name, field_value(agent, name), row.agent)):
                return None
        paths = self._paths if self._order is None else [*self._paths, self._order.path]
        return {path.root: field_value(agent, path.root) for path in paths}


def unhandled_of(page: FoundPage, agents: list[FoundAgent], unreadable: Mapping[str, str]) -> int | None:
    """Return a page's unhandled messages, without those of the agents that its reader has left out."""
    if page.unhandled is None:
        return None
    kept = {found.agent for found in agents} | unreadable.keys()
    return page.unhandled - sum(row.unhandled for row in _rows_of(page) if row.agent not in kept)


def _rows_of(page: FoundPage) -> list[MatchingAgent | UnreadableAgent]:
    return [*page.agents, *page.unreadable]


def _found(agent: str, fields: dict[str, Any], epoch: int) -> FoundAgent:
    return FoundAgent(agent, agent.partition("/")[2], fields, epoch)


def _follow(path: FieldPath, value: object) -> object:
    """As `FieldPath.follow`, in a value of the declared type."""
    for name in path.steps:
        try:
            value = item_of(value, name)
        except LookupError:
            is_plain = type(value).__module__ == "builtins"
            value = None if is_plain else getattr(value, attribute_of(type(value), name), None)
    return value

"""Finds the agents of one kind in an epoch by the values of their fields, a page at a time.

Only the store is read, so no agent wakes and none of the user's code runs. Records are examined in batches: first the
fields in the conditions are read, and then the requested fields of the matches.

An agent whose value is not certain is reported as *unreadable*, never guessed or skipped. If its class could read it,
as with a migration, a client that has the class gets its saved fields and decides.

An ordered search reads all agents for each of its pages. It still goes through them a *range* of ids at a time, so that
no request takes long. `OrderedPage` joins the first matches of all ranges. A client that wants more than `ROWS_MAX`
gets all matches of each range instead, and keeps the first ones itself.
"""

from __future__ import annotations

import json
from base64 import b64encode
from collections import Counter
from contextlib import contextmanager
from itertools import islice
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec
from msgspec.structs import replace

from protocol.calls import UNDO_FIELD
from protocol.envelope import MIGRATION_TYPE
from protocol.epochs.contents import decode_value, msgpack_of
from protocol.epochs.manifest import AgentSnapshot, ChunkRef, FieldRef
from protocol.epochs.stored import StoredEpoch, read_outline
from protocol.errors import ConfigError, IllegalName, ObjectCorrupt, ObjectMissing, Refused, StoreError
from protocol.ids import check_name
from protocol.limits import MIB
from protocol.offline.agent_scan import Chunks, messages_outside_mailboxes, read_chunks, sample_records, sorted_records
from protocol.offline.erased_agents import ErasedAgents
from protocol.offline.field_filter import Condition, PartialRecord, parse_condition
from protocol.offline.field_paths import FieldPath, is_workflow, members_of, searchable, use_labels
from protocol.offline.field_values import RenamedPart, UnreadableField, default_of, without_marks
from protocol.offline.reader import shown
from protocol.offline.retained_epochs import is_removed
from protocol.offline.search_order import Order, Ranking, is_rank
from protocol.values.field_types import NIL, DeclaredState, FieldType

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

    from protocol.ports import ObjectStore

EPOCH_REASON: Final = "somebody searches agents"
ROWS_MAX: Final = 5_000
"""The largest page, and the largest batch. Each batch reads the indexes of its packs again."""
CLIENT_ROWS_MAX: Final = 50_000
"""The most matches that a client orders in memory. Each further so many cost another pass over all agents."""
CLIENT_BYTES_MAX: Final = 32 * MIB
"""As `CLIENT_ROWS_MAX`, for large matches."""
_BATCH_GROWTH: Final = 8
"""Batches grow by this factor from a page's size, so that a short page need not wait for a full batch."""
EXAMINED_MAX: Final = 25_000
"""A page ends after this many agents, so that a request takes about a second even if few match."""
BYTES_MAX: Final = 4 * MIB
"""The most that is read of one agent, since decoding holds the GIL. A batch and a page also end at this size."""
_EXAMINED_BYTES_MAX: Final = 64 * MIB
"""As `EXAMINED_MAX`, for large agents."""
_OPERATIONS_MAX: Final = 20 * EXAMINED_MAX
"""As `EXAMINED_MAX`, for a query with many or long paths."""
SAMPLES_MAX: Final = 5
"""Enough to show how a field's values are written."""
_SAMPLE_CHARS_MAX: Final = 80
_decode_record: Final = msgspec.msgpack.Decoder(AgentSnapshot).decode


class AgentQuery(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The body of ``POST /v1/agents/find``."""

    kind: str
    where: dict[str, Any] = {}
    fields: list[str] = []
    text: bool = False
    as_saved: bool = False
    epoch: int | str | None = None
    after: str = ""
    limit: Annotated[int, msgspec.Meta(ge=1)] = 100
    declared: DeclaredState | None = None
    count: bool = False
    order_by: str = ""
    range_after: str | None = None


class EncodedField(msgspec.Struct, gc=False):
    """A saved field, for a client that has the agent's class."""

    shape: str
    """``value``, ``keyed`` or ``whole``."""
    segments: list[bytes]
    """msgpack."""
    removed: bytes
    """msgpack of the removed keys."""
    preserved: bool
    """Whether the code that saved it lacked the field."""
    checked: bool
    """Whether a value that fits two classes of a union is refused."""


class MatchingAgent(msgspec.Struct, omit_defaults=True, gc=False):
    """An agent that matches."""

    agent: str
    """Its id."""
    fields: dict[str, Any]
    """The value at each requested path. With ``declared``: each of their fields as msgpack, in base64."""
    unhandled: int = 0
    """The messages that it has not handled yet."""
    rank: str = ""
    """With ``order_by``: a text that sorts as the agents do."""


class UnreadableAgent(msgspec.Struct, omit_defaults=True, gc=False):
    """An agent that may match, but cannot be read."""

    agent: str
    """Its id."""
    why: str
    """The cause."""
    state_version: int
    """The version of its saved state."""
    saved: dict[str, EncodedField] | None = None
    """With ``declared``: its state, if its class may be able to read that."""
    unhandled: int = 0
    """The messages that it has not handled yet."""


class FoundPage(msgspec.Struct, kw_only=True):
    """A page of a search. It can be empty although more follow."""

    epoch: int
    """The epoch that was searched."""
    taken_at_ms: int
    """When it was taken."""
    agents: list[MatchingAgent]
    """Sorted by id, or by ``order_by``. A range with a ``limit`` above 5,000 is sorted by id."""
    unreadable: list[UnreadableAgent]
    """Those in this page's range of ids. They count towards ``limit``. With ``order_by``: the first of all."""
    known_fields: list[str]
    """The kind's fields that can be searched."""
    more: bool
    """Whether there is another page."""
    after: str | None
    """The cursor for the next page."""
    unhandled: int | None = None
    """The messages that this page's agents have not handled yet. null: not known, as in a damaged epoch."""
    samples: dict[str, list[str]] | None = None
    """If the page has no match: up to five values that agents do have at each path of ``where``, as JSON text."""
    hints: list[str] = []
    """If the page has no match: what a typed value may have been meant as."""
    workflow: bool = False
    """Whether the kind is a workflow without data. Its runs are found by their labels."""
    number_fields: list[str] = []
    """The requested paths that are declared as numbers. A decimal, or an integer beyond 2**53, is given as text."""
    count: int | None = None
    """With ``count``: the number of all matches."""
    unreadable_count: int | None = None
    """With ``count`` or ``order_by``: the number of all agents that may match but cannot be read."""
    cutoff: str = ""
    """With ``range_after``: the rank of the first match in this range that was left out."""


def join_samples(first: Mapping[str, list[str]], second: Mapping[str, list[str]]) -> dict[str, list[str]]:
    """Return the `FoundPage.samples` of two pages together."""
    paths = {*first, *second}
    return {path: sorted({*first.get(path, ()), *second.get(path, ())})[:SAMPLES_MAX] for path in sorted(paths)}


def join_counts(first: FoundPage, second: FoundPage, limit: int) -> FoundPage:
    """Add up two consecutive pages of a query with ``count``."""
    count = (first.count or 0) + (second.count or 0)
    return replace(
        second,
        count=count,
        unreadable=[*first.unreadable, *second.unreadable][: min(limit, ROWS_MAX)],
        unreadable_count=(first.unreadable_count or 0) + (second.unreadable_count or 0),
        unhandled=None if first.unhandled is None or second.unhandled is None else first.unhandled + second.unhandled,
        samples={} if count else join_samples(first.samples or {}, second.samples or {}),
        hints=[] if count else second.hints,
    )


class OrderedPage:
    """Builds a page of an ordered search from its ranges. Answer `query` and `add` that, until it returns the page.

    A page that is built `in_client` may be larger than a coordinator's.
    """

    def __init__(self, query: AgentQuery, *, in_client: bool = False) -> None:
        rows_max, bytes_max = (CLIENT_ROWS_MAX, CLIENT_BYTES_MAX) if in_client else (ROWS_MAX, BYTES_MAX)
        self._limit = min(query.limit, rows_max)
        self.query = replace(query, range_after="", limit=self._limit)
        self._ranking = Ranking[MatchingAgent](self._limit, query.after, bytes_max)
        self._unreadable: list[UnreadableAgent] = []
        self._unreadable_count = 0
        self._knows_messages = True
        self._samples: dict[str, list[str]] = {}

    def add(self, part: FoundPage) -> FoundPage | None:
        """Take in one range."""
        self._ranking.cut_at(part.cutoff)
        for row in part.agents:
            self._ranking.add(row.rank, row, len(msgspec.json.encode(row)))
        named = part.unreadable[: self._limit - len(self._unreadable)]
        self._unreadable += (replace(row, saved=None) for row in named)
        self._unreadable_count += len(part.unreadable)
        self._knows_messages &= part.unhandled is not None
        self._samples = join_samples(self._samples, part.samples or {})
        if part.more:
            self.query = replace(self.query, epoch=part.epoch, range_after=part.after)
            return None
        agents = self._ranking.rows()
        after = self._ranking.cutoff or None
        return replace(
            part,
            agents=agents,
            unreadable=self._unreadable,
            unreadable_count=self._unreadable_count,
            more=after is not None,
            after=after,
            unhandled=sum(row.unhandled for row in agents) if self._knows_messages else None,
            samples={} if agents else self._samples,
            hints=[] if agents else part.hints,
            cutoff="",
        )


def read_query(body: Mapping[str, object]) -> AgentQuery:
    """Check the form of a request. Raises `ConfigError`."""
    try:
        query = msgspec.convert(body, AgentQuery)
        if query.kind:
            check_name("agent kind", query.kind)
    except (msgspec.ValidationError, IllegalName) as error:
        raise ConfigError("search", str(error)) from None
    if isinstance(query.epoch, int) and not 0 < query.epoch < 10**18:
        raise ConfigError("epoch", f"there is no epoch {query.epoch}; they are numbered from 1")
    if query.count and (query.fields or query.declared):
        raise ConfigError("count", "a count returns no agents, so leave out `fields` and `declared`")
    if query.count and query.order_by:
        raise ConfigError("count", "a count has no order, so leave out `order_by`")
    if query.range_after is not None and not query.order_by:
        raise ConfigError("range_after", "it needs `order_by`; the cursor of other searches is `after`")
    if query.after and is_rank(query.after) != bool(query.order_by):
        raise ConfigError("after", "give the cursor from the page before, and the same `order_by`")
    if (query.after or query.range_after) and query.epoch is None:
        raise ConfigError("after", "all pages must come from one epoch, so also give the epoch of the first page")
    return query


def parse_paths(query: AgentQuery, fields: Mapping[str, FieldType]) -> tuple[list[Condition], list[FieldPath]]:
    """Return a query's conditions and its requested paths. Raises `ConfigError`."""
    conditions = [
        parse_condition(path, wanted, query.kind, fields, text=query.text) for path, wanted in query.where.items()
    ]
    return conditions, [FieldPath(path, query.kind, fields) for path in dict.fromkeys(query.fields)]


def parse_order(query: AgentQuery, fields: Mapping[str, FieldType]) -> Order | None:
    """Return a query's order, if it has one. Raises `ConfigError`."""
    return Order(query.order_by, query.kind, fields) if query.order_by else None


def _named_fields(query: AgentQuery) -> set[str]:
    paths = (*query.where, *query.fields, *filter(None, [query.order_by.removeprefix("-")]))
    return {path.partition(".")[0] for path in paths}


def epoch_gone(epoch: int) -> Refused:
    """Build the error for an epoch that is not in the store."""
    remedy = "search again from the start. For a long search, pin an epoch with `cleancut epoch pin`, and name it"
    return Refused("epoch-gone", f"retention has removed epoch {epoch}, or it was never committed; {remedy}")


@contextmanager
def retained_epoch(store: ObjectStore, epoch: int, sealed: str | None) -> Iterator[StoredEpoch]:
    """Open an epoch without its sleepers. Raises `epoch_gone` if the collector removes it before the block ends."""
    try:
        yield StoredEpoch(store, read_outline(store, epoch, expected=sealed), sleepers=False)
    except ObjectMissing, ObjectCorrupt:
        if is_removed(store, epoch):
            raise epoch_gone(epoch) from None
        raise
    # The collector deletes the manifest first. After that, agents look damaged and erased ones are not listed as such.
    if is_removed(store, epoch):
        raise epoch_gone(epoch)


def find_agents(
    store: ObjectStore, epoch: int, query: AgentQuery, kinds: Mapping[str, DeclaredState], *, sealed: str | None = None
) -> FoundPage:
    """Return one page or, with ``order_by``, one range. Blocks.

    Args:
        store: Where the epoch is.
        epoch: Its number.
        query: What to find.
        kinds: What the cluster's code declares. Any other kind is read as it was saved.
        sealed: The digest of the epoch's manifest in the ledger.

    Raises:
        ConfigError: The kind, a path or a value is wrong.
        Refused: ``epoch-gone``.
        StoreError: The store has failed, or the list of agents itself is damaged.
    """
    with retained_epoch(store, epoch, sealed) as stored:
        return _prepare(store, stored, query, kinds).page()


def _prepare(store: ObjectStore, epoch: StoredEpoch, query: AgentQuery, kinds: Mapping[str, DeclaredState]) -> _Search:
    """Resolve a query's kind and paths. The error for a field that only older code had says how to read it."""
    try:
        if not query.kind:
            query = replace(query, kind=_only_kind(epoch, query, kinds))
        return _Search(store, epoch, query, kinds)
    except ConfigError as error:
        if error.setting != "field" or query.as_saved:
            raise
        names = _named_fields(query)
        for kind, saved in _saved_kinds(epoch).items():
            is_searched = kind in kinds and query.kind in {"", kind}
            if is_searched and (former := names.intersection(saved).difference(kinds[kind].fields)):
                hint = f"Older code has saved {min(former)} in this epoch: read it with --as-saved (HTTP: as_saved)"
                raise ConfigError("field", f"{error.problem}. {hint}") from None
        raise


def _only_kind(epoch: StoredEpoch, query: AgentQuery, declared: Mapping[str, DeclaredState]) -> str:
    """Choose among the saved and the declared kinds, for a query that names none."""
    known = {} if query.as_saved else {kind: state.fields for kind, state in declared.items()}
    saved = _saved_kinds(epoch, lambda kind: kind not in known)
    return kind_with_fields(query, {**saved, **known})


def kind_with_fields(query: AgentQuery, kinds: Mapping[str, Mapping[str, FieldType]]) -> str:
    """Return the only kind that has all fields of a query. Raises `ConfigError` otherwise."""
    names = _named_fields(query)
    fitting = [kind for kind, fields in kinds.items() if names <= fields.keys()] or list(kinds)
    # A workflow's internal fields must not make a user's field of the same name ambiguous.
    agents = [kind for kind in fitting if names and names <= set(searchable(kinds[kind]))]
    fitting = agents or fitting
    if len(fitting) != 1:
        known = "; ".join(f"{kind} has {', '.join(searchable(kinds[kind])) or 'no field'}" for kind in sorted(fitting))
        if workflows := [kind for kind in fitting if is_workflow(kinds[kind]) and not searchable(kinds[kind])]:
            known += f". {use_labels(min(workflows))}"
        if unknown := names.difference(*kinds.values()):
            raise ConfigError("field", f"no kind has a field {min(unknown)[:80]!r}: {known}")
        raise ConfigError("kind", f"name the kind to search, since the fields do not identify one: {known}")
    return fitting[0]


def _saved_kinds(epoch: StoredEpoch, is_wanted: Callable[[str], bool] = bool) -> dict[str, dict[str, FieldType]]:
    """Describe the wanted kinds' fields from the epoch alone, which has neither types nor defaults."""
    kinds: dict[str, dict[str, FieldType]] = {
        name: {} for row in epoch.rows.values() if row.shards for name in row.shards.kinds
    }
    for record in sample_records(epoch, is_wanted):
        fields = kinds.setdefault(record.id.partition("/")[0], {})
        for field in record.fields:
            if field.name != UNDO_FIELD:
                fields[field.name] = FieldType("keyed" if field.shape == "keyed" else "any", default=None)
    return kinds


def _saved_fields(epoch: StoredEpoch, kind: str, declared: Collection[str]) -> dict[str, FieldType]:
    saved = _saved_kinds(epoch, lambda name: name == kind)
    if kind not in saved and kind not in declared:
        kinds = sorted({*declared, *_saved_kinds(epoch)})
        raise ConfigError("kind", f"there is no kind {kind!r}; there are {', '.join(kinds) or 'none'}")
    return saved.get(kind, {})


class _Search:
    """Builds one page."""

    def __init__(
        self, store: ObjectStore, epoch: StoredEpoch, query: AgentQuery, kinds: Mapping[str, DeclaredState]
    ) -> None:
        self._store = store
        self._epoch = epoch
        self._query = query
        self._declared = None if query.as_saved else query.declared or kinds.get(query.kind)
        self._fields = _saved_fields(epoch, query.kind, kinds) if self._declared is None else self._declared.fields
        self._conditions, self._paths = parse_paths(query, self._fields)
        self._compared = {condition.path.root for condition in self._conditions}
        self._order = parse_order(query, self._fields)
        self._ranking = Ranking[MatchingAgent](min(query.limit, ROWS_MAX), query.after)
        self._after = query.after
        """The id after which the page or the range begins."""
        if self._order is not None:
            self._compared.add(self._order.path.root)
            self._after = query.range_after or ""
        self._returned = {path.root for path in self._paths}
        self._needed = self._compared | self._returned
        self._chunks: Chunks = {}
        """Those of the current batch."""
        self._verdicts: dict[tuple[Condition, bytes], bool] = {}
        """For the current batch. Most agents share their value with many others."""
        self._candidates: dict[str, bytes] = {}
        """The remaining agents of the batch that may match."""
        self._examined_bytes = 0
        self._returned_bytes = 0
        self._samples: dict[str, set[str]] = {condition.path.text: set() for condition in self._conditions}
        self._waiting: Counter[str] = Counter()
        """By agent: the messages that are in no mailbox of an agent with state. A row takes out its own."""

    def page(self) -> FoundPage:
        query = self._query
        outline = self._epoch.outline
        erased = ErasedAgents(self._store, outline.epoch)
        try:
            self._waiting = messages_outside_mailboxes(self._store, self._epoch, query.kind)
            knows_messages = True
        except ObjectCorrupt, ObjectMissing:
            knows_messages = False
        rows, after = self._rows(self._records(erased))
        rows += self._ranking.rows()
        agents = [row for row in rows if isinstance(row, MatchingAgent)]
        unreadable = [row for row in rows if isinstance(row, UnreadableAgent)]
        unhandled = sum(row.unhandled for row in rows)
        if not self._conditions and self._order is None:
            # A message that will create its agent belongs to a report over the whole kind.
            in_page = (agent for agent in self._waiting if agent > query.after and (after is None or agent <= after))
            unhandled += sum(self._waiting[agent] for agent in in_page if agent not in erased)
        page = FoundPage(
            epoch=outline.epoch,
            taken_at_ms=outline.started_at // 1_000_000,
            agents=agents,
            unreadable=unreadable,
            known_fields=searchable(self._fields),
            more=after is not None,
            after=after,
            unhandled=unhandled if knows_messages else None,
            samples={} if agents else {path: sorted(values) for path, values in self._samples.items() if values},
            hints=[] if agents else [f"{each.path.text}: {hint}" for each in self._conditions for hint in each.hints],
            workflow=is_workflow(self._fields) and not searchable(self._fields),
            number_fields=[path.text for path in self._paths if _holds_numbers(path)],
            cutoff=self._ranking.cutoff,
        )
        if query.count:
            named = unreadable[: min(query.limit, ROWS_MAX)]
            return replace(page, agents=[], unreadable=named, count=len(agents), unreadable_count=len(unreadable))
        return page

    def _records(self, erased: ErasedAgents) -> Iterator[AgentSnapshot]:
        for record in sorted_records(self._epoch, self._after, prefix=f"{self._query.kind}/"):
            if record.id in erased:
                continue
            if record.state_version:
                yield record
            elif messages := self._unhandled_in(record):
                self._waiting[record.id] += messages

    def _rows(self, records: Iterator[AgentSnapshot]) -> tuple[list[MatchingAgent | UnreadableAgent], str | None]:
        """Return the rows of the page, and the next cursor. Ordered matches may go to the ranking instead."""
        query = self._query
        cost = sum(condition.cost for condition in self._conditions) + sum(1 + len(path.steps) for path in self._paths)
        examined_max = min(EXAMINED_MAX, 1 + _OPERATIONS_MAX // (1 + cost))
        limit = examined_max if query.count else min(query.limit, ROWS_MAX)
        if self._order is not None:
            limit = ROWS_MAX
        is_ranked_here = self._order is not None and query.limit <= ROWS_MAX
        first_batch = min((limit + 1) * (_BATCH_GROWTH if query.where else 1), ROWS_MAX + 1, examined_max)
        rows: list[MatchingAgent | UnreadableAgent] = []
        last = ""
        for examined, (agent, row) in enumerate(self._examine_all(records, first_batch, examined_max), 1):
            if isinstance(row, MatchingAgent) and is_ranked_here:
                self._ranking.add(row.rank, row, len(msgspec.json.encode(row)))
            elif row is not None and not self._was_returned(row):
                if len(rows) == limit or self._returned_bytes >= BYTES_MAX:
                    return rows, last
                rows.append(row)
                self._returned_bytes += len(msgspec.json.encode(row))
            last = agent
            if examined == examined_max or self._examined_bytes >= _EXAMINED_BYTES_MAX:
                return rows, last
        return rows, None

    def _was_returned(self, row: MatchingAgent | UnreadableAgent) -> bool:
        """Whether a match belongs to an earlier page of an ordered search."""
        return self._order is not None and isinstance(row, MatchingAgent) and row.rank < self._query.after

    def _examine_all(
        self, records: Iterator[AgentSnapshot], batch_size: int, examined_max: int
    ) -> Iterator[tuple[str, MatchingAgent | UnreadableAgent | None]]:
        """Yield each agent's id with its row, or with None if it does not match."""
        while batch := self._next_batch(islice(records, batch_size)):
            self._choose_candidates(batch)
            for agent in batch:
                candidate = self._candidates.pop(agent, None)
                yield agent, None if candidate is None else self._row(_decode_record(candidate))
            batch.clear()  # or two batches would be in memory
            batch_size = min(batch_size * _BATCH_GROWTH, ROWS_MAX + 1, examined_max)

    def _next_batch(self, records: Iterator[AgentSnapshot]) -> dict[str, bytes]:
        """Take some records, and read the fields that are compared.

        They wait in encoded form. As objects they would cause full garbage collections, which stall the whole process.
        """
        self._verdicts = {}
        self._chunks = {}
        batch = {}
        refs: dict[ChunkRef, None] = {}
        size = 0
        for record in records:
            batch[record.id] = msgspec.msgpack.encode(record)
            refs |= dict.fromkeys(self._refs(record, self._compared))
            size += _size(self._refs(record, self._needed))
            if size >= BYTES_MAX:
                break
        self._examined_bytes += size
        self._fetch(refs)
        return batch

    def _choose_candidates(self, batch: dict[str, bytes]) -> None:
        """Find the agents that may match, and read their requested fields."""
        refs = []
        for record in filter(self._may_match, map(_decode_record, batch.values())):
            self._candidates[record.id] = batch[record.id]
            refs += self._refs(record, self._returned)
        self._fetch(refs)

    def _refs(self, record: AgentSnapshot, names: Collection[str]) -> list[ChunkRef]:
        """Return the chunks that reading these fields will need."""
        if not names:
            return []
        refs = _refs_in([field for field in record.fields if field.name in names])
        return [*_mailbox_head(record), *(refs if _size(refs) <= BYTES_MAX else ())]

    def _fetch(self, refs: Iterable[ChunkRef]) -> None:
        self._chunks |= read_chunks(self._store, (ref for ref in refs if ref not in self._chunks))

    def _may_match(self, record: AgentSnapshot) -> bool:
        """Whether no condition is known to be false."""
        for condition in self._conditions:
            try:
                if not self._holds(condition, record):
                    return False
            except UnreadableField, ObjectCorrupt, PartialRecord:
                continue  # `_row` reports it
        return True

    def _rank(self, record: AgentSnapshot) -> str:
        if self._order is None:
            return ""
        name = self._order.path.root
        return self._order.rank(decode_value(self._encoded(record, name), name), record.id)

    def _holds(self, condition: Condition, record: AgentSnapshot) -> bool:
        data = self._encoded(record, condition.path.root)
        if (condition, data) not in self._verdicts:
            value = decode_value(data, condition.path.root)
            self._verdicts[condition, data] = condition.holds(value)
            self._note_sample(condition.path, value)
        return self._verdicts[condition, data]

    def _note_sample(self, path: FieldPath, field: object) -> None:
        samples = self._samples[path.text]
        if len(samples) < SAMPLES_MAX:
            text = json.dumps(shown(without_marks(path.follow(field))), ensure_ascii=False)
            samples.add(text if len(text) <= _SAMPLE_CHARS_MAX else f"{text[:_SAMPLE_CHARS_MAX]}...")

    def _row(self, record: AgentSnapshot) -> MatchingAgent | UnreadableAgent | None:
        row = self._row_without_messages(record)
        if row is not None:
            row.unhandled = self._unhandled_in(record) + self._waiting.pop(record.id, 0)
        return row

    def _unhandled_in(self, record: AgentSnapshot) -> int:
        """The message of an open turn is still in the mailbox. A workflow publishes its data during that turn."""
        has_begun = record.running or record.waits is not None or record.journal_count > 0
        is_open_run = has_begun and record.mailbox_count > 0 and is_workflow(self._fields)
        return record.mailbox_count - is_open_run + record.letters_count

    def _row_without_messages(self, record: AgentSnapshot) -> MatchingAgent | UnreadableAgent | None:
        try:
            if not all(self._holds(condition, record) for condition in self._conditions):
                return None
            rank = self._rank(record)
            encoded = {path.root: self._encoded(record, path.root) for path in self._paths}
            fields: dict[str, Any]
            if self._query.declared is not None:
                fields = {name: b64encode(data).decode() for name, data in encoded.items()}
            else:
                values = {name: without_marks(decode_value(data, name)) for name, data in encoded.items()}
                fields = {path.text: shown(path.follow(values[path.root])) for path in self._paths}
            return MatchingAgent(record.id, fields, rank=rank)
        except RenamedPart as error:
            return UnreadableAgent(record.id, str(error), record.state_version)
        except (UnreadableField, ObjectCorrupt) as error:
            return UnreadableAgent(record.id, str(error), record.state_version, self._for_class(record))

    def _has_other_version(self, record: AgentSnapshot) -> bool:
        return self._declared is not None and record.state_version != self._declared.version

    def _encoded(self, record: AgentSnapshot, name: str) -> bytes:
        """Return the msgpack of the value that the agent's next turn would read."""
        if self._has_other_version(record):
            raise UnreadableField(f"its state has version {record.state_version}, which is not that of the code")
        self._require_migrated(record)
        for field in record.fields:
            if field.name != name:
                continue
            _require_decodable([field])
            if field.shape == "keyed":
                raise UnreadableField(f"it has saved {name} as a keyed field")
            if field.segments:
                return msgpack_of(field, self._join(_refs_in([field])), name)
            return default_of(name, self._fields[name]) if self._declared else NIL
        for field in record.fields:
            is_expected = field.name in self._fields or field.preserved or field.name == UNDO_FIELD
            if not is_expected:
                raise UnreadableField(f"it has saved {field.name} and no {name}; a renamed field needs saved_as=")
        return default_of(name, self._fields[name])

    def _require_migrated(self, record: AgentSnapshot) -> None:
        """During a migration turn the fields have their defaults, and the real state is in the first message."""
        if head := _mailbox_head(record):
            source_target_type = b"".join(map(msgspec.msgpack.encode, (record.id, record.id, MIGRATION_TYPE)))
            if source_target_type in self._join(head):
                raise UnreadableField("its migration has not finished; `cleancut status` says if it has failed")

    def _for_class(self, record: AgentSnapshot) -> dict[str, EncodedField] | None:
        """Return an unreadable agent's state, if the client's class may be able to read it."""
        if self._query.declared is None:
            return None
        fields = [field for field in record.fields if field.name != UNDO_FIELD]
        try:
            self._require_migrated(record)
            _require_decodable(fields)
            self._fetch_with_next_candidates(_refs_in(fields))
            return {
                field.name: EncodedField(
                    field.shape,
                    [msgpack_of(field, self._join(segment), field.name) for segment in field.segments],
                    msgpack_of(field, self._join(field.removed), field.name),
                    field.preserved,
                    field.checked,
                )
                for field in fields
            }
        except UnreadableField, ObjectCorrupt:
            return None

    def _fetch_with_next_candidates(self, refs: list[ChunkRef]) -> None:
        """Read one agent's whole state, and ahead. After a deploy, most sleepers are unreadable for the same reason."""
        if all(ref in self._chunks for ref in refs):
            return
        size = _size(refs)
        for record in map(_decode_record, self._candidates.values()):
            more = _refs_in(record.fields)
            if size + _size(more) > BYTES_MAX:
                break
            size += _size(more)
            refs += more
        self._examined_bytes += size
        self._fetch(refs)

    def _join(self, refs: Collection[ChunkRef]) -> bytes:
        parts = []
        for ref in refs:
            chunk = self._chunks[ref]
            if isinstance(chunk, StoreError):
                raise UnreadableField(f"its state is damaged ({chunk}); see `cleancut epoch verify`")
            parts.append(chunk)
        return b"".join(parts)


def _require_decodable(fields: list[FieldRef]) -> None:
    for field in fields:
        if field.serializer not in {"msgpack", "json"}:
            raise UnreadableField(f"its {field.name} is saved with {field.serializer}, which a search never loads")
    if _size(_refs_in(fields)) > BYTES_MAX:
        raise UnreadableField(f"its value has over {BYTES_MAX // MIB} MiB; read it with `cleancut epoch state`")


def _holds_numbers(path: FieldPath) -> bool:
    return {member.name for member in members_of(path.types)} == {"number"}


def _mailbox_head(record: AgentSnapshot) -> tuple[ChunkRef, ...]:
    """Return the chunks that would show a migration message. The first may be only the list's header."""
    return record.mailbox[:2] if record.state_version > 1 else ()


def _refs_in(fields: Iterable[FieldRef]) -> list[ChunkRef]:
    return [ref for field in fields for part in (*field.segments, field.removed) for ref in part]


def _size(refs: list[ChunkRef]) -> int:
    return sum(ref.bytes for ref in refs)

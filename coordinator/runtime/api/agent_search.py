"""The routes that search agents, and read them for a total. They choose the epoch, and `protocol.offline` reads it."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from coordinator.ledger.catalogs import declared_kinds
from coordinator.runtime.api.operations import TURN_NS_MAX, require_accepted
from coordinator.runtime.http.errors import ApiError, json_answer, read_object
from coordinator.runtime.http.leader_client import NoLeader

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from aiohttp import web

    from coordinator.ledger import EpochRecord
    from coordinator.runtime.api.ledger_reader import LedgerReader
    from coordinator.runtime.api.running import RunningCoordinator
    from protocol.offline.agent_search import AgentQuery, FoundPage


_SECONDS_MAX: Final = 120.0
"""For an epoch to commit, and again for reading a page."""
_ALL_PAGES_SECONDS_MAX: Final = 100.0
"""So that the answer comes before a replica that has forwarded the request gives up."""
_OPEN_MAX: Final = 256
"""Each open request holds its body in memory."""
_OLDER_EPOCH: Final = "see `cleancut status`, or search the epoch `latest`"


class AgentSearch:
    """Handlers for ``POST /v1/agents/find`` and ``shares``."""

    def __init__(self, service: RunningCoordinator, reader: LedgerReader) -> None:
        self._service = service
        self._reader = reader
        self._taking = asyncio.Lock()
        """The requests that wait here share the next epoch."""
        self._reading = asyncio.Lock()
        """Pages queue here, so that the wait does not count towards their time limit."""
        self._open = 0

    async def find(self, request: web.Request) -> web.Response:
        """[Find agents by their state](docs/reference/finding-agents.md) in one epoch. No agent is woken.

        Body:
            kind: The agents' kind, or an empty string for the only one that has the named fields. Required.
            where: Field or path -> a value, a list of values of which one must match, or operators with their
                values, such as ``{">": 0, "<=": 100}``. They are ``<``, ``<=``, ``>``, ``>=``, ``!=`` and ``=``.
            fields: The fields or paths to return.
            text: true: the values in ``where`` are strings as a person types them, such as ``"true"``.
            as_saved: true: ignore the state version, types and defaults of the current code.
            epoch: A number, ``latest`` or a savepoint. Default: a new epoch, or the last one of a stopped cluster.
            after: The cursor from the page before. It needs that page's ``epoch``.
            order_by: A field or path, with ``-`` in front for the largest value first. Default: by id.
            limit: Page size, up to 5,000. Default: 100.
            count: true: return the number of all matches instead of a page of them.
            declared: Used by the Python client, to describe its class.
            range_after: Used by the Python client and the command, to order only the next range of ids. With a
                ``limit`` above 5,000, it returns all matches of a shorter range, and the client orders them.

        Returns:
            `protocol.offline.agent_search.FoundPage`.

        Refusals:
            epoch-gone: Retention has removed the epoch.
            not-ready: No epoch can be taken, as while a participant is lost.
            busy: Too many searches are open.
        """
        from protocol.offline.agent_search import EPOCH_REASON, read_query

        body = await read_object(
            request,
            {
                "kind": str,
                "where": dict,
                "fields": list,
                "text": bool,
                "as_saved": bool,
                "epoch": object,
                "after": str,
                "limit": int,
                "declared": dict,
                "count": bool,
                "order_by": str,
                "range_after": str,
            },
        )
        query = read_query(body)
        read = self._page
        if query.count:
            read = self._count
        elif query.order_by and query.range_after is None:
            read = self._ordered
        return await self._answer(request, body, query.epoch, EPOCH_REASON, partial(read, query=query))

    async def shares(self, request: web.Request) -> web.Response:
        """Read what agents hold of a [quantity](docs/reference/totals.md), for `Client.total`. No agent is woken.

        Body:
            wanted: The quantity's fields and message types, as the Python client describes them. Required.
            epoch: A number, ``latest`` or a savepoint. Default: a new epoch, or the last one of a stopped cluster.
            after: The cursor from the page before. It needs that page's ``epoch``.

        Returns:
            `protocol.offline.totals.pages.SharesPage`.

        Refusals:
            epoch-gone: Retention has removed the epoch.
            not-ready: No epoch can be taken, as while a participant is lost.
            busy: Too many searches are open.
        """
        from protocol.offline.totals.pages import EPOCH_REASON, read_shares, read_shares_query

        body = await read_object(request, {"wanted": dict, "epoch": object, "after": str})
        query = read_shares_query(body)

        async def read(record: EpochRecord) -> object:
            store = self._service.store
            return await self._in_thread(partial(read_shares, store, record.epoch, query, sealed=record.manifest))

        return await self._answer(request, body, query.epoch, EPOCH_REASON, read)

    async def _answer(
        self,
        request: web.Request,
        body: dict[str, Any],
        epoch: int | str | None,
        reason: str,
        read: Callable[[EpochRecord], Awaitable[object]],
    ) -> web.Response:
        """Answer with what `read` finds in `epoch`, or in a new one that is taken for `reason`."""
        self._reader.require_ready()
        if self._needs_leader(epoch):
            try:
                return await self._service.forward.pass_on(request, body=body, seconds_max=_SECONDS_MAX)
            except ApiError as error:
                # Without a leader no epoch commits, so this replica knows those that can be named.
                if epoch is None or error.status != 503:
                    raise
        if self._open >= _OPEN_MAX:
            raise ApiError(429, "busy", f"{_OPEN_MAX} searches are open", "try again", headers={"Retry-After": "1"})
        self._open += 1
        try:
            page = await read(await self._current_epoch(reason) if epoch is None else self._named_epoch(str(epoch)))
        finally:
            self._open -= 1
        return json_answer(msgspec.to_builtins(page))

    async def _in_thread[T](self, read: Callable[[], T]) -> T:
        driver = self._service.driver
        async with self._reading:
            return await driver.in_thread(read, _SECONDS_MAX, threads=driver.search_thread)

    async def _page(self, record: EpochRecord, query: AgentQuery) -> FoundPage:
        from protocol.offline.agent_search import find_agents

        service = self._service
        kinds = declared_kinds(service.ledger.state)
        return await self._in_thread(
            partial(find_agents, service.store, record.epoch, query, kinds, sealed=record.manifest)
        )

    async def _count(self, record: EpochRecord, query: AgentQuery) -> FoundPage:
        """Read all pages, since the count of one would look like the answer. Other searches run between them."""
        from protocol.offline.agent_search import join_counts

        clock = asyncio.get_running_loop().time
        deadline = clock() + _ALL_PAGES_SECONDS_MAX
        total = await self._page(record, query)
        while total.after is not None:
            if clock() > deadline:
                remedy = "use `cleancut agent list --count`, or count the agents of the pages"
                raise ApiError(409, "refused", f"the count takes more than {_ALL_PAGES_SECONDS_MAX:.0f} s", remedy)
            page = await self._page(record, msgspec.structs.replace(query, after=total.after))
            total = join_counts(total, page, query.limit)
        return total

    async def _ordered(self, record: EpochRecord, query: AgentQuery) -> FoundPage:
        """Read all ranges of ids, as `_count` does."""
        from protocol.offline.agent_search import OrderedPage

        clock = asyncio.get_running_loop().time
        deadline = clock() + _ALL_PAGES_SECONDS_MAX
        ordered = OrderedPage(query)
        while (page := ordered.add(await self._page(record, ordered.query))) is None:
            if clock() > deadline:
                remedy = "use `cleancut agent list --order-by`, or the Python client"
                raise ApiError(409, "refused", f"ordering takes more than {_ALL_PAGES_SECONDS_MAX:.0f} s", remedy)
        return page

    def _needs_leader(self, epoch: int | str | None) -> bool:
        """Whether to forward a request. A replica may not know yet that the first page's epoch has committed."""
        service = self._service
        is_stopped = isinstance(service.forward, NoLeader)
        if service.leads or is_stopped:
            return False
        is_known = isinstance(epoch, int) and epoch <= service.ledger.state.committed
        return not is_known

    def _named_epoch(self, name: str) -> EpochRecord:
        from protocol.offline.agent_search import epoch_gone

        try:
            record = self._reader.epoch_named(name)
        except ApiError as error:
            if error.code == "forgotten-epoch":
                raise epoch_gone(int(name)) from None
            raise
        if not record.kept:
            raise epoch_gone(record.epoch)
        return record

    async def _current_epoch(self, reason: str) -> EpochRecord:
        """Return an epoch that starts after this call. If no agent runs, that is the one they will continue from."""
        ledger = self._service.ledger
        started_before = ledger.state.epoch
        async with self._taking:
            agents_run = self._service.leads and bool(ledger.state.topology.members)
            if agents_run and ledger.lineage.recovery_epoch <= started_before:
                return await self._take_epoch(reason)
        if not ledger.lineage.recovery_epoch:
            raise ApiError(409, "not-ready", "there is no epoch to search, and no participant runs", "start one")
        return self._named_epoch(str(ledger.lineage.recovery_epoch))

    async def _take_epoch(self, reason: str) -> EpochRecord:
        service = self._service
        try:
            number = int(require_accepted(await service.driver.trigger_epoch(reason, TURN_NS_MAX, "reader"))["epoch"])
        except ApiError as error:
            if error.status != 409:
                raise
            raise ApiError(409, "not-ready", f"no epoch can be taken: {error.message}", _OLDER_EPOCH) from None

        def has_ended() -> bool:
            record = service.ledger.epochs.get(number)
            return record is None or not record.open

        await service.changes.wait_until(has_ended, _SECONDS_MAX)
        record = service.ledger.epochs.get(number)
        if record is None or not record.kept:
            raise ApiError(409, "not-ready", f"epoch {number} has not committed", _OLDER_EPOCH)
        return record

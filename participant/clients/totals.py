"""The client's side of a total: it fetches the pages of one epoch, and applies the user's `Quantity` to them."""

from __future__ import annotations

import asyncio
from decimal import Decimal
from functools import partial as bind
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from participant.agents.steps.rules import nanoseconds
from participant.rules.quantity import Quantity, Total, checked_quantity, uncertain
from participant.rules.tally import Tally
from participant.runtime.api.calling.api_link import NOT_REACHED, UNKNOWN_OUTCOME
from participant.runtime.base.threads import in_thread
from protocol.errors import Refused
from protocol.offline.totals.pages import SharesPage, SharesQuery, decode_details, read_shares_query

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.clients.backend import Backend


class _Reading:
    """One total, from its first page to its last."""

    def __init__(self, quantity: object, epoch: int | str | None) -> None:
        self.tally = Tally(checked_quantity(quantity))
        self.query = read_shares_query({"wanted": self.tally.wanted, "epoch": epoch})

    def add(self, page: SharesPage) -> Total | None:
        """Take in the answer to `query`. Return the total if that was the last page."""
        details = decode_details(page.details)
        self.tally.add(Decimal(page.held), details.work)
        for saved in details.saved:
            self.tally.add(saved)
        if page.after is None:
            return self.tally.total(page.epoch)
        self.query = replace(self.query, epoch=page.epoch, after=page.after)
        return None


async def read_total(
    backend: Backend, quantity: Quantity, *, epoch: int | str | None, partial: bool, timeout: float | None
) -> Total:
    """See `Client.total`."""
    if timeout is not None:
        nanoseconds(timeout, "total")
    reading = _Reading(quantity, epoch)
    total = None
    while total is None:
        page = await _request(backend, reading.query, timeout)
        total = await in_thread(bind(reading.add, page))  # the caller's event loop may also run agents
    if total.doubts and not partial:
        raise uncertain(total, "With partial=True, the result lists them in `doubts` instead")
    return total


async def _request(backend: Backend, query: SharesQuery, timeout: float | None) -> SharesPage:
    """Ask for a page, and wait out a restart or a deploy, during which no epoch can be taken."""
    why = "`cleancut status` shows whether the cluster runs and takes epochs"
    try:
        async with asyncio.timeout(timeout):
            while True:
                try:
                    return await backend.read_shares(query)
                except Refused as error:
                    if error.code not in {"not-ready", "busy", NOT_REACHED, UNKNOWN_OUTCOME}:
                        raise
                    why = str(error)
                await backend.pause()
    except TimeoutError:
        remedy = "For a stopped cluster, use `cleancut epoch total`"
        if query.epoch is None:
            remedy += '. With epoch="latest" no new epoch is needed, and a client with database= needs no worker'
        raise Refused(NOT_REACHED, f"the total has no result after {timeout} s: {why}. {remedy}") from None


def total_document(
    quantity: object, epoch: int | str | None, request: Callable[[dict[str, Any]], dict[str, Any]]
) -> dict[str, Any]:
    """Return a total as JSON for ``cleancut epoch total``. `request` sends a body to ``POST /v1/agents/shares``."""
    reading = _Reading(quantity, epoch)
    total = None
    while total is None:
        total = reading.add(msgspec.convert(request(msgspec.to_builtins(reading.query)), SharesPage))
    document: dict[str, Any] = msgspec.to_builtins(total)
    return document

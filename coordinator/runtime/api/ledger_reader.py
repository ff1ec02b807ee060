"""Lets HTTP routes read the ledger (the coordinators' replicated metadata): freshness checks and epoch names."""

from __future__ import annotations

import difflib
from typing import TYPE_CHECKING, Final

from coordinator.runtime.http.barriers import SharedBarrier
from coordinator.runtime.http.errors import ApiError, query_flag
from coordinator.runtime.http.leader_client import was_forwarded
from protocol.errors import IllegalName
from protocol.ids import savepoint_name

if TYPE_CHECKING:
    from aiohttp import web

    from coordinator.ledger import EpochRecord, Ledger
    from coordinator.ledger.commands import ReadmitCommand
    from coordinator.runtime.api.running import RunningCoordinator

FRESH_SECONDS_MAX: Final = 2.0
"""A barrier takes milliseconds. One that takes longer than an election will never pass."""
LIVE_SECONDS_MAX: Final = 1.0
"""If the leader does not answer a read in this time, this coordinator answers from its own replica."""
NEAREST: Final = 3
"""Savepoints with similar names that an error suggests."""


class LedgerReader:
    """Reads one coordinator's ledger replica on behalf of its routes."""

    def __init__(self, service: RunningCoordinator) -> None:
        self._service = service
        self._barrier = SharedBarrier(lambda: service.group.barrier(FRESH_SECONDS_MAX))

    def require_ready(self) -> None:
        """Refuse to answer from a replica that lacks what was committed before this process started.

        Raises:
            ApiError: 503; a client goes to the next coordinator.
        """
        if not self._service.caught_up:
            raise ApiError(
                503,
                "not-ready",
                "this coordinator has just started and has not caught up with the others",
                "ask another coordinator, or again in a moment; without a quorum it cannot catch up",
                headers={"Retry-After": "1"},
            )

    async def fresh(self, request: web.Request) -> None:
        """Require a replica that has caught up, and wait on a read barrier if the client asks for one.

        Query:
            fresh: 1: include everything committed before the request, or fail.
        """
        self.require_ready()
        if query_flag(request, "fresh"):
            await self._barrier.passed()

    async def of_leader(self, request: web.Request) -> web.Response | None:
        """Forward a read to the leader. Returns None if it must be served locally instead."""
        service = self._service
        if service.leads or service.leader_url is None or was_forwarded(request):
            return None
        try:
            answer = await service.forward.pass_on(request, seconds_max=LIVE_SECONDS_MAX)
        except ApiError:
            return None
        return answer if answer.status < 500 else None

    def record(self, request: web.Request, part: str = "epoch") -> EpochRecord:
        """The epoch that the path names: a number, ``latest`` for the newest committed one, or a savepoint's name."""
        return self.epoch_named(request.match_info[part])

    def epoch_named(self, text: str) -> EpochRecord:
        """As `record`, for a name from elsewhere in a request."""
        ledger = self._service.ledger
        if text == "latest":
            record = ledger.epochs.newest_committed()
            if record is None:
                raise ApiError(404, "no-epoch", "no epoch has committed yet", "`cleancut epoch trigger` starts one")
            return record
        if not text.isascii() or not text.isdigit() or len(text) > 18:
            return self._named(text)
        number = int(text)
        record = ledger.epochs.get(number)
        if record is None:
            newest = ledger.state.epoch
            if 0 < number <= newest:
                hint = "unless retention removed it, its manifest is in the store: `cleancut epoch verify --store`"
                raise ApiError(404, "forgotten-epoch", f"the history of epoch {number} is no longer kept", hint)
            raise ApiError(404, "no-epoch", f"there is no epoch {number}; the newest is {newest}")
        return record

    async def readmission(self, request: web.Request) -> ReadmitCommand | None:
        """Return the command that readmits the path's epoch, if it exists only in a store restored from backup."""
        from coordinator.runtime.disasters.recovery import readmission

        service = self._service
        text = request.match_info["epoch"]
        if not (text.isascii() and text.isdigit() and len(text) <= 18):
            return None
        known = service.ledger.epochs.get(int(text))
        newest = service.ledger.state.committed
        if known is not None and not known.retired:
            return None
        return await service.driver.in_thread(
            lambda: readmission(service.store, service.keys, int(text), newest=newest)
        )

    def _named(self, text: str) -> EpochRecord:
        ledger = self._service.ledger
        try:
            name = savepoint_name(text)
        except IllegalName:
            message = f"{text[:40]!a} is neither a number, nor `latest`, nor the name of a savepoint"
            raise ApiError(400, "bad-epoch", message) from None
        savepoint = ledger.savepoints.get(name)
        record = None if savepoint is None else ledger.epochs.get(savepoint.epoch)
        if record is None:
            raise no_savepoint(ledger, name)
        return record


def no_savepoint(ledger: Ledger, name: str) -> ApiError:
    """Build the error for an unknown savepoint, with suggestions."""
    names = sorted(ledger.state.savepoints)
    near = difflib.get_close_matches(name, names, n=NEAREST, cutoff=0.5)
    if near:
        hint = f"did you mean {' or '.join(near)}?"
    elif names:
        more = f" and {len(names) - NEAREST} more: `cleancut epoch list --named`" if len(names) > NEAREST else ""
        hint = f"there are {', '.join(names[:NEAREST])}{more}"
    else:
        hint = "there are none yet: `cleancut epoch pin N NAME`"
    return ApiError(404, "no-savepoint", f"there is no savepoint {name}", hint)

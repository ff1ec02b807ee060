"""What routes ask before they answer: whether this replica is fresh enough, what the leader says, which epoch is meant."""

from __future__ import annotations

import difflib
from typing import TYPE_CHECKING, Final

from coordinator.runtime.http.barriers import SharedBarrier
from coordinator.runtime.http.errors import ApiError, query_flag
from coordinator.runtime.http.leader_client import was_passed_on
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
    """Shared by all routes of one coordinator."""

    def __init__(self, service: RunningCoordinator) -> None:
        self._service = service
        self._barrier = SharedBarrier(lambda: service.group.barrier(FRESH_SECONDS_MAX))

    def demand_ready(self) -> None:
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
        """Demand readiness, and what the client wants to be in the answer.

        Query:
            fresh: 1: with all that was committed before the request, or an error.
        """
        self.demand_ready()
        if query_flag(request, "fresh"):
            await self._barrier.passed()

    async def of_leader(self, request: web.Request) -> web.Response | None:
        """The leader's answer to a read. None: this coordinator leads, or no leader answers; then it answers itself."""
        service = self._service
        if service.leads or service.leader_url is None or was_passed_on(request):
            return None
        try:
            answer = await service.forward.pass_on(request, seconds_max=LIVE_SECONDS_MAX)
        except ApiError:
            return None
        return answer if answer.status < 500 else None

    def record(self, request: web.Request, part: str = "epoch") -> EpochRecord:
        """The epoch that the path names: a number, ``latest`` for the newest committed one, or a savepoint's name."""
        ledger = self._service.ledger
        text = request.match_info[part]
        if text == "latest":
            found = ledger.epochs.newest_committed()
            if found is None:
                raise ApiError(404, "no-epoch", "no epoch has committed yet", "`cleancut epoch trigger` starts one")
            return found
        if not text.isascii() or not text.isdigit() or len(text) > 18:
            return self._named(text)
        number = int(text)
        found = ledger.epochs.get(number)
        if found is None:
            newest = ledger.state.epoch
            if 0 < number <= newest:
                hint = "unless retention has removed it, its manifest is still in the store: `cleancut epoch verify --store`"
                raise ApiError(404, "forgotten-epoch", f"the history of epoch {number} is no longer kept", hint)
            raise ApiError(404, "no-epoch", f"there is no epoch {number}; the newest is {newest}")
        return found

    async def readmission(self, request: web.Request) -> ReadmitCommand | None:
        """Set if the path names an epoch that the ledger does not keep, and that has come back with a backup of the store."""
        from coordinator.runtime.disasters.recovery import readmission

        service, text = self._service, request.match_info["epoch"]
        if not (text.isascii() and text.isdigit() and len(text) <= 18):
            return None
        known, newest = service.ledger.epochs.get(int(text)), service.ledger.state.committed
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
        known = ledger.savepoints.get(name)
        found = None if known is None else ledger.epochs.get(known.epoch)
        if found is None:
            raise no_savepoint(ledger, name)
        return found


def no_savepoint(ledger: Ledger, name: str) -> ApiError:
    """The error for a savepoint that is not there, with similar names."""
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

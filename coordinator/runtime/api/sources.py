"""The route and the metrics for sources. Their figures come from the workers' heartbeats."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from coordinator.runtime.http.errors import json_answer
from protocol.sources import SplitStatus

if TYPE_CHECKING:
    from aiohttp import web

    from coordinator.runtime.api.ledger_reader import LedgerReader
    from coordinator.runtime.api.metrics import Exposition
    from coordinator.runtime.api.running import RunningCoordinator


class HostedSplit(SplitStatus, frozen=True, kw_only=True):
    """The progress of one split: a partition, a stream or a queue."""

    participant: str
    """The worker that reads it."""


class SourceList(msgspec.Struct):
    """The splits that workers report."""

    splits: list[HostedSplit]
    """By source and split."""
    unknown: list[str]
    """Workers that have not reported, so that splits may be missing."""


def current_sources(service: RunningCoordinator) -> SourceList:
    """Collect the latest reports. Only the leader has them."""
    participants = service.ledger.participants
    unknown = {member.id for member in participants.lost_members()}
    splits: list[HostedSplit] = []
    for record in participants.all():
        if not record.live:
            continue
        reported = service.driver.hub.sources_of(record.session)
        if reported is None:
            unknown.add(record.id)
        else:
            splits += (HostedSplit(participant=record.id, **msgspec.structs.asdict(split)) for split in reported)
    splits.sort(key=lambda split: (split.source, len(split.split), split.split))
    return SourceList(splits, sorted(unknown))


class SourceRequests:
    """The handler for ``/v1/sources``."""

    def __init__(self, service: RunningCoordinator, reader: LedgerReader) -> None:
        self._service = service
        self._reader = reader

    async def sources(self, request: web.Request) -> web.Response:
        """List the position and lag of each split of the [sources](docs/reference/streams.md).

        Returns:
            `SourceList`.
        """
        if (passed := await self._reader.of_leader(request)) is not None:
            return passed
        await self._reader.fresh(request)
        return json_answer(msgspec.to_builtins(current_sources(self._service)))


def add_source_metrics(out: Exposition, service: RunningCoordinator) -> None:
    """Add the leader's metrics, labelled ``source/split``."""
    if not service.leads:
        return
    splits = {f"{split.source}/{split.split}": split for split in current_sources(service).splits}
    if not splits:
        return
    for metric, text, values in (
        ("lag", "Records that wait in the broker.", [split.lag for split in splits.values()]),
        ("position", "The offset up to which a log was read.", [split.offset for split in splits.values()]),
        ("records", "Records that were read. A restore lowers it.", [split.records for split in splits.values()]),
        (
            "reading",
            "0 while it is paused, stopped or unavailable.",
            [split.state == "reading" for split in splits.values()],
        ),
    ):
        known = {name: int(value) for name, value in zip(splits, values, strict=True) if value is not None}
        out.gauges(f"source_{metric}", text, "split", known)


def add_source_routes(app: web.Application, service: RunningCoordinator, reader: LedgerReader) -> None:
    """``/v1/sources``."""
    requests = SourceRequests(service, reader)
    app.router.add_get("/v1/sources", requests.sources)

"""Collects the input that participants accepted after an epoch. A restore replays it, unless told to leave it out."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from coordinator.ledger.records import LOST
from coordinator.runtime.http.errors import ApiError
from protocol.control.messages import Inspect, Inspected
from protocol.errors import LimitExceeded
from protocol.restore.leaving_out import InputExclusion

if TYPE_CHECKING:
    from collections.abc import Mapping

    from coordinator.ledger import ParticipantRecord
    from coordinator.runtime.api.running import RunningCoordinator
    from protocol.restore.plan import LaterInputs, RestorePlan

INPUT_SECONDS_MAX: Final = 20.0
"""Generous, because the participant scans its entire input log."""


def read_choice(body: Mapping[str, object]) -> InputExclusion:
    """Parse which inputs the request excludes from replay. Raises `ApiError`."""
    try:
        return InputExclusion.of(body)
    except LimitExceeded as error:
        raise ApiError(400, "bad-leave-out", f"this cannot be left out: {error}") from None


def run_since(service: RunningCoordinator, epoch: int) -> list[ParticipantRecord]:
    """The participants that may have taken input after an epoch."""
    base = service.ledger.state.epochs.get(epoch)
    return [
        record
        for record in service.ledger.participants.all()
        if record.live or record.state == LOST or base is None or record.ended_at >= base.started_at
    ]


async def with_later_input(service: RunningCoordinator, plan: RestorePlan, choice: InputExclusion) -> RestorePlan:
    """Add the input accepted after the plan's epoch to the plan. Works only on the leader."""
    state = service.ledger.state
    hub = service.driver.hub
    rules = (*state.left_out, *choice.rules(plan.epoch, state.next_incarnation))

    async def ask(record: ParticipantRecord) -> LaterInputs | str:
        if not record.live:
            return "it is not running"
        try:
            answer = await hub.asks.ask(
                hub,
                record.session,
                lambda number: Inspect(session=record.session, request=number, epoch=plan.epoch, left_out=rules),
                INPUT_SECONDS_MAX,
            )
        except ApiError as error:
            return error.message
        return answer.inputs if isinstance(answer, Inspected) else "it sent an unexpected response"

    hosts = run_since(service, plan.epoch)
    answers = await asyncio.gather(*map(ask, hosts))
    return choice.preview(plan, {record.id: answer for record, answer in zip(hosts, answers, strict=True)})

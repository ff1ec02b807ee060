"""Asks the participants for the input that came after an epoch, before a restore leaves some of it out."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from coordinator.ledger.records import LOST
from coordinator.runtime.http.errors import ApiError
from protocol.control.messages import Inspect, Inspected
from protocol.errors import LimitExceeded
from protocol.restore.leaving_out import Choice

if TYPE_CHECKING:
    from collections.abc import Mapping

    from coordinator.ledger import ParticipantRecord
    from coordinator.runtime.api.running import RunningCoordinator
    from protocol.restore.plan import LaterInputs, RestorePlan

INPUT_SECONDS_MAX: Final = 20.0
"""A participant reads its whole input log."""


def read_choice(body: Mapping[str, object]) -> Choice:
    """What a request wants left out. Raises `ApiError`."""
    try:
        return Choice.of(body)
    except LimitExceeded as error:
        raise ApiError(400, "bad-leave-out", f"this cannot be left out: {error}") from None


def run_since(service: RunningCoordinator, epoch: int) -> list[ParticipantRecord]:
    """The participants that may have taken input after an epoch."""
    base = service.ledger.state.epochs.get(epoch)
    return [
        each
        for each in service.ledger.participants.all()
        if each.live or each.state == LOST or base is None or each.ended_at >= base.started_at
    ]


async def with_later_input(service: RunningCoordinator, plan: RestorePlan, choice: Choice) -> RestorePlan:
    """The plan with the input after its epoch. Only the leader can ask."""
    state, hub = service.ledger.state, service.driver.hub
    rules = (*state.left_out, *choice.rules(plan.epoch, state.next_incarnation))

    async def ask(record: ParticipantRecord) -> LaterInputs | str:
        if not record.live:
            return "it does not run"
        try:
            answer = await hub.asks.ask(
                hub,
                record.session,
                lambda number: Inspect(session=record.session, request=number, epoch=plan.epoch, left_out=rules),
                INPUT_SECONDS_MAX,
            )
        except ApiError as error:
            return error.message
        return answer.inputs if isinstance(answer, Inspected) else "it answered something else"

    since = run_since(service, plan.epoch)
    answers = await asyncio.gather(*map(ask, since))
    return choice.preview(plan, {each.id: answer for each, answer in zip(since, answers, strict=True)})

"""Collects the input that participants accepted after an epoch. A restore replays it, unless told to leave it out."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from coordinator.ledger.records import LOST
from coordinator.runtime.http.errors import ApiError
from protocol.control.messages import Inspect, Inspected
from protocol.errors import LimitExceeded
from protocol.restore.leaving_out import InputExclusion
from protocol.restore.plan import LaterInputs, RestorePlan

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from coordinator.ledger import ParticipantRecord
    from coordinator.runtime.api.running import RunningCoordinator

INPUT_SECONDS_MAX: Final = 20.0
"""Generous, because the participant scans its entire input log."""
_CHECK_SECONDS_MAX: Final = 5.0
"""Short, because a participant that hangs may be the reason for the restore."""
_NOT_RUNNING: Final = "it is not running"


def read_choice(body: Mapping[str, object]) -> InputExclusion:
    """Parse which inputs the request excludes from replay. Raises `ApiError`."""
    try:
        return InputExclusion.of(body)
    except LimitExceeded as error:
        raise ApiError(400, "bad-leave-out", f"this cannot be left out: {error}") from None


def require_cancellations(service: RunningCoordinator, epoch: int, choice: InputExclusion) -> None:
    """Refuse a restore that may run a cancelled task again. Raises `ApiError`."""
    oldest = service.ledger.state.cancellations_lost_before or 0
    if epoch < oldest and not choice.allow_lost_cancellations:
        problem = "the epoch cannot be restored: some later cancellations are forgotten, so their tasks may run again"
        hint = f"choose epoch {oldest} or a newer one, or accept that with --allow-lost-cancellations"
        raise ApiError(409, "cancellations-lost", problem, f"{hint} (allow_lost_cancellations in the API)")


def run_since(service: RunningCoordinator, epoch: int) -> list[ParticipantRecord]:
    """The participants that may have taken input after an epoch."""
    base = service.ledger.state.epochs.get(epoch)
    return [
        record
        for record in service.ledger.participants.all()
        if record.live or record.state == LOST or base is None or record.ended_at >= base.started_at
    ]


def lacking_input(hosts: Sequence[ParticipantRecord], answers: Sequence[object]) -> tuple[str, ...]:
    """Return the participants that have answered that they lack input for a restore."""
    pairs = zip(hosts, answers, strict=True)
    return tuple(host.id for host, answer in pairs if isinstance(answer, Inspected) and answer.lacks_input)


async def check_input(service: RunningCoordinator, epoch: int) -> RestorePlan:
    """Return a plan that only says which participants lack input after an epoch. Works only on the leader."""
    hub = service.driver.hub

    async def ask(session: int) -> object:
        try:
            return await hub.asks.ask(
                hub,
                session,
                lambda number: Inspect(session=session, request=number, epoch=epoch, input_only=True),
                _CHECK_SECONDS_MAX,
            )
        except ApiError:
            return None  # It still checks its log when it restores.

    live = [record for record in service.ledger.participants.all() if record.live]
    answers = await asyncio.gather(*(ask(record.session) for record in live))
    return RestorePlan(epoch=epoch, agents=(), missing_input=lacking_input(live, answers))


def guarded_logs(service: RunningCoordinator, epoch: int, choice: InputExclusion) -> frozenset[str]:
    """Return the participants that have departed since an epoch.

    Their input is redelivered only after the agents have started. Holding new input back would not restore the order,
    because their successors redeliver newer input too, and the logs have no common order.
    """
    if service.driver.defers_restores:
        return frozenset()  # A command leads a stopped program. It reads the logs itself, and has made this check.
    if not choice.needs_order:
        return frozenset()
    base = service.ledger.state.epochs.get(epoch)
    departed = set()
    for record in run_since(service, epoch):
        # The input of a participant that was lost before the epoch is late with or without the restore.
        ended_before = base is not None and record.ended_at < base.started_at
        left_with_epoch = record.has_handed_over and 0 < record.last_epoch <= epoch
        if not (record.live or ended_before or left_with_epoch):
            departed.add(record.id)
    return frozenset(departed)


def may_reorder(service: RunningCoordinator, epoch: int, choice: InputExclusion) -> bool:
    """Whether the logs must be read, because a restore could change an order of input that clients have seen."""
    ledger = service.ledger
    if service.driver.defers_restores or not choice.needs_order or len(run_since(service, epoch)) < 2:
        return False
    # Without turn logs, nothing after the newest epoch has been answered or shown.
    return ledger.policy.durability == "turn" or epoch != ledger.lineage.recovery_epoch


async def with_later_input(
    service: RunningCoordinator, plan: RestorePlan, choice: InputExclusion, guarded: frozenset[str] = frozenset()
) -> RestorePlan:
    """Add the input accepted after the plan's epoch to the plan, given its `guarded_logs`. Only for the leader."""
    state = service.ledger.state
    hub = service.driver.hub
    rules = (*state.left_out, *choice.rules(plan.epoch, state.next_incarnation))

    hosts = run_since(service, plan.epoch)
    reader = next((host for host in hosts if host.live and host.shared_log and not host.stands_in), None)
    # Many deploys may have followed the epoch, and the reader's agents share its database connection.
    one_at_a_time = asyncio.Lock()

    async def ask(session: int, log_of: str = "") -> LaterInputs | str:
        answer = await hub.asks.ask(
            hub,
            session,
            lambda number: Inspect(session=session, request=number, epoch=plan.epoch, left_out=rules, log_of=log_of),
            INPUT_SECONDS_MAX,
        )
        if not isinstance(answer, Inspected):
            return "it sent an unexpected response"
        return answer.inputs

    async def read(record: ParticipantRecord) -> LaterInputs | str:
        try:
            if record.live:
                return await ask(record.session)
            if reader is None or not record.may_have_shared_log:
                return _NOT_RUNNING
            async with asyncio.timeout(INPUT_SECONDS_MAX), one_at_a_time:
                return await ask(reader.session, record.id)
        except ApiError as error:
            return error.message
        except TimeoutError:
            return f"its log was not read within {INPUT_SECONDS_MAX:g} s"

    answers = await asyncio.gather(*map(read, hosts))
    departed = frozenset(record.id for record in hosts if not record.live)
    logs = {record.id: answer for record, answer in zip(hosts, answers, strict=True)}
    return choice.preview(plan, logs, departed, guarded, was_ordered=may_reorder(service, plan.epoch, choice))

"""Mutants of sources. The `streams` workload catches them."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Final

from protocol import outages

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def _id_from_turn(patcher: Patcher) -> None:
    from participant.agents.context import Context

    def by_turn(send: Any) -> Any:  # noqa: ANN401 - the method
        def send_input(self: Context, target: str, message: object, token: str, headers: object = ()) -> None:
            send(self, target, message, token if target == self.self_id else str(self.uuid()), headers)

        return send_input

    patcher.method(Context, "send_input", by_turn)


def _position_lags(patcher: Patcher) -> None:
    from cleancut.streams.readers import LogReader
    from cleancut.streams.records import Cursor

    def lagging(take: Any) -> Any:  # noqa: ANN401 - the method
        def take_chunk(self: LogReader, ctx: object, follower: object, offer: object, chunk: Any) -> object:  # noqa: ANN401 - its chunk
            if chunk.records:
                chunk = chunk._replace(end=Cursor(chunk.records[0].position, chunk.records[0].offset))
            return take(self, ctx, follower, offer, chunk) and None

        return take_chunk

    patcher.method(LogReader, "_take_chunk", lagging)


def _ignores_rollback(patcher: Patcher) -> None:
    from participant.runtime.api.ingress.sources import Sources

    patcher.method(Sources, "halt", lambda _: lambda _self: None)


def _unrecorded_batches(patcher: Patcher) -> None:
    from cleancut.streams.log_driver import LogDriver

    patcher.method(LogDriver, "plans_reads", lambda _: False)


def _no_token(patcher: Patcher) -> None:
    from cleancut.streams.queue_driver import QueueDriver

    numbers = iter(range(1_000_000))
    patcher.method(QueueDriver, "_token", lambda _: lambda _self, _key: str(next(numbers)))


def _acknowledges_volatile(patcher: Patcher) -> None:
    from participant.runtime.api.ingress.sources import Sources

    seen: set[str] = set()

    async def ingest(self: Sources, agent: str, message: object, token: str) -> None:
        if token not in seen:
            self.ingest_nowait(agent, message)
            seen.add(token)

    patcher.method(Sources, "ingest", lambda _: ingest)


def _plan_by_first_record(patcher: Patcher) -> None:
    from cleancut.streams.readers import LogReader, Propose

    def propose(self: LogReader, ctx: Any, plan: Any, unchained: object = None) -> None:  # noqa: ANN401 - as the method
        del unchained
        self.is_planning = True
        first = min((position for _, positions in plan.decoded_groups() for position in positions), default=plan.end)
        ctx.send_input(self.id, Propose(plan, is_chained=True), f"{self.id}:{first}")

    patcher.method(LogReader, "_propose", lambda _: propose)


def _trusts_shifted_ids(patcher: Patcher) -> None:
    from participant.agents.failures import doubtful_outputs

    patcher.method(doubtful_outputs, "is_renumbered", lambda _: lambda _headers: False)


def _outage_blames_record(patcher: Patcher) -> None:
    patcher.method(outages, "is_outage", lambda _: lambda _error: False)


def _damage_is_outage(patcher: Patcher) -> None:
    patcher.method(outages, "_is_bare", lambda _: lambda _error: False)


def _acknowledges_own_log(patcher: Patcher) -> None:
    from participant.runtime.api.ingress.sources import Sources

    async def wait_saved(_self: Sources, _rollbacks: int) -> bool:
        return True

    patcher.method(Sources, "wait_saved", lambda _: wait_saved)


def _leaves_unacknowledged(patcher: Patcher) -> None:
    from participant.runtime.api.ingress.sources import Sources

    patcher.method(Sources, "acknowledging", lambda _: lambda _self, _reader: nullcontext())


def _forgets_filters(patcher: Patcher) -> None:
    from cleancut.streams.queue_driver import QueueDriver

    def forgetful(report: Any) -> Any:  # noqa: ANN401 - the method
        return lambda self, token, _filters: report(self, token, [])

    patcher.method(QueueDriver, "report_filters", forgetful)


def _counts_waiting_agents(patcher: Patcher) -> None:
    from participant.runtime.api.ingress.sources import Sources

    patcher.method(Sources, "_excused", lambda _: lambda _self: {})


BUGS: Final = {
    "record-id-from-turn": ("a record's message id depends on the turn that has read it", _id_from_turn),
    "position-lags-records": ("a reader sends a whole chunk, but advances by one record", _position_lags),
    "source-ignores-rollback": ("a source keeps waiting at its position from before a rollback", _ignores_rollback),
    "batch-end-unrecorded": ("a batch that is read again may end elsewhere", _unrecorded_batches),
    "redelivery-counts-again": ("a queue's record is ingested without its idempotency key", _no_token),
    "acknowledged-before-durable": ("a queue's record is acknowledged while only in memory", _acknowledges_volatile),
    "plan-by-first-record": ("a plan is lost when the broker deletes its first record", _plan_by_first_record),
    "shifted-ids-trusted": ("the remains of a batch emit under the ids of deleted records", _trusts_shifted_ids),
    "outage-blames-record": ("an outage inside `route` makes a dead letter", _outage_blames_record),
    "bad-record-blocks": ("a bare `IOError` for one record stops its split for ever", _damage_is_outage),
    "acknowledged-on-own-disk": ("a queue's record is acknowledged before an epoch has it", _acknowledges_own_log),
    "stop-skips-acknowledging": ("a graceful stop leaves saved records unacknowledged", _leaves_unacknowledged),
    "old-filter-stays": ("a reader forgets the filters of its session", _forgets_filters),
    "waiting-agent-blocks": ("one waiting agent's messages pause the whole source", _counts_waiting_agents),
}

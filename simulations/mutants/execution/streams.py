"""Mutants of sources. The `streams` workload catches them."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

from protocol import outages
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("record-id-from-turn", caught_by="I121", blind=False, workload="streams")
def _id_from_turn(patcher: Patcher) -> None:
    """A record's message id depends on the turn that has read it."""
    from participant.agents.context import Context

    def by_turn(send: Any) -> Any:  # noqa: ANN401 - the method
        def send_input(self: Context, target: str, message: object, token: str, headers: object = ()) -> None:
            send(self, target, message, token if target == self.self_id else str(self.uuid()), headers)

        return send_input

    patcher.method(Context, "send_input", by_turn)


@mutant("position-lags-records", caught_by="I120", blind=False, workload="streams")
def _position_lags(patcher: Patcher) -> None:
    """A reader sends a whole chunk, but advances by one record."""
    from cleancut.streams.readers import LogReader
    from cleancut.streams.records import Cursor

    def lagging(take: Any) -> Any:  # noqa: ANN401 - the method
        def take_chunk(self: LogReader, ctx: object, follower: object, offer: object, chunk: Any) -> object:  # noqa: ANN401 - its chunk
            if chunk.records:
                chunk = chunk._replace(end=Cursor(chunk.records[0].position, chunk.records[0].offset))
            return take(self, ctx, follower, offer, chunk) and None

        return take_chunk

    patcher.method(LogReader, "_take_chunk", lagging)


@mutant("source-ignores-rollback", caught_by="I122", blind=False, workload="streams")
def _ignores_rollback(patcher: Patcher) -> None:
    """A source keeps waiting at its position from before a rollback."""
    from participant.runtime.api.ingress.sources import Sources

    patcher.method(Sources, "halt", lambda _: lambda _self: None)


@mutant("batch-end-unrecorded", caught_by="I121", blind=False, workload="streams")
def _unrecorded_batches(patcher: Patcher) -> None:
    """A batch that is read again may end elsewhere."""
    from cleancut.streams.log_driver import LogDriver

    patcher.method(LogDriver, "plans_reads", lambda _: False)


@mutant("redelivery-counts-again", caught_by="I122", blind=False, workload="streams")
def _no_token(patcher: Patcher) -> None:
    """A queue's record is ingested without its idempotency key."""
    from cleancut.streams.queue_driver import QueueDriver

    numbers = iter(range(1_000_000))
    patcher.method(QueueDriver, "_token", lambda _: lambda _self, _key: str(next(numbers)))


@mutant("acknowledged-before-durable", caught_by="I122", blind=False, workload="streams")
def _acknowledges_volatile(patcher: Patcher) -> None:
    """A queue's record is acknowledged while only in memory."""
    from participant.runtime.api.ingress.sources import Sources

    seen: set[str] = set()

    async def ingest(self: Sources, agent: str, message: object, token: str) -> None:
        if token not in seen:
            self.ingest_nowait(agent, message)
            seen.add(token)

    patcher.method(Sources, "ingest", lambda _: ingest)


@mutant("plan-by-first-record", caught_by="I121", blind=False, workload="streams")
def _plan_by_first_record(patcher: Patcher) -> None:
    """A plan is lost when the broker deletes its first record."""
    from cleancut.streams.readers import LogReader, Propose

    def propose(self: LogReader, ctx: Any, plan: Any, unchained: object = None) -> None:  # noqa: ANN401 - as the method
        del unchained
        self.is_planning = True
        first = min((position for _, positions in plan.decoded_groups() for position in positions), default=plan.end)
        ctx.send_input(self.id, Propose(plan, is_chained=True), f"{self.id}:{first}")

    patcher.method(LogReader, "_propose", lambda _: propose)


@mutant("shifted-ids-trusted", caught_by="I29", blind=False, workload="streams", world={"scripts": "none"})
def _trusts_shifted_ids(patcher: Patcher) -> None:
    """The remains of a batch emit under the ids of deleted records."""
    from participant.agents.failures import doubtful_outputs

    patcher.method(doubtful_outputs, "is_renumbered", lambda _: lambda _headers: False)


@mutant("outage-blames-record", caught_by="I120", blind=False, workload="streams")
def _outage_blames_record(patcher: Patcher) -> None:
    """An outage inside `route` makes a dead letter."""
    patcher.method(outages, "is_outage", lambda _: lambda _error: False)


@mutant("bad-record-blocks", caught_by="I122", blind=False, workload="streams")
def _damage_is_outage(patcher: Patcher) -> None:
    """A bare `IOError` for one record stops its split for ever."""
    patcher.method(outages, "_is_bare", lambda _: lambda _error: False)


@mutant("acknowledged-on-own-disk", caught_by="I122", blind=False, workload="streams")
def _acknowledges_own_log(patcher: Patcher) -> None:
    """A queue's record is acknowledged before an epoch has it."""
    from participant.runtime.api.ingress.sources import Sources

    async def wait_saved(_self: Sources, _rollbacks: int) -> bool:
        return True

    patcher.method(Sources, "wait_saved", lambda _: wait_saved)


@mutant("stop-skips-acknowledging", caught_by="I122", blind=False, workload="streams")
def _leaves_unacknowledged(patcher: Patcher) -> None:
    """A graceful stop leaves saved records unacknowledged."""
    from participant.runtime.api.ingress.sources import Sources

    patcher.method(Sources, "acknowledging", lambda _: lambda _self, _reader: nullcontext())


@mutant("old-filter-stays", caught_by="I123", blind=False, workload="streams")
def _forgets_filters(patcher: Patcher) -> None:
    """A reader forgets the filters of its session."""
    from cleancut.streams.queue_driver import QueueDriver

    def forgetful(report: Any) -> Any:  # noqa: ANN401 - the method
        return lambda self, token, _filters: report(self, token, [])

    patcher.method(QueueDriver, "report_filters", forgetful)


@mutant("waiting-agent-blocks", caught_by="I122", blind=False, workload="streams")
def _counts_waiting_agents(patcher: Patcher) -> None:
    """One waiting agent's messages pause the whole source."""
    from participant.runtime.api.ingress.sources import Sources

    patcher.method(Sources, "_excused", lambda _: lambda _self: {})

"""Cancels or retries many tasks at the leader. They share the history query, probes, epochs and ledger entries."""

from __future__ import annotations

import asyncio
import shlex
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from coordinator.ledger.tasks import free_controls
from coordinator.runtime.tasks.controls import Controls, command_batches
from coordinator.runtime.tasks.members import NO_MEMBERS, Coordinator, ask_members, has_pending, probe
from protocol.control.operator_requests import ProbeTasks, ReadRecords, RetryPhase
from protocol.control.tasks import CANCELLED, BulkResult, TaskAction, controlled_states
from protocol.errors import Refused, SnapshotError, describe
from protocol.history.summaries import DONE
from protocol.limits import TASKS_PER_PROBE_MAX
from protocol.offline.history import Lookup
from protocol.offline.tasks import TaskList, list_tasks, query_of
from protocol.storage.listing import list_sizes

if TYPE_CHECKING:
    from coordinator.runtime.tasks.detector import Detector
    from coordinator.runtime.tasks.timers import TaskTimers
    from protocol.offline.task_census import Remaining
    from protocol.ports import ObjectStore
    from protocol.task_selection import TaskSelection

_SELECTED_MAX: Final = 100_000
"""The leader holds a history record of each selected task in memory."""
_WAIT_SECONDS: Final = 60.0
"""The limit for reading the history, and for an epoch."""
_NO_PROGRESS_SECONDS: Final = 300.0
"""Cancelled tasks end together at an epoch, and a busy worker may first have to wake thousands of agents."""
_HANDOVER_SECONDS: Final = 20.0
_POLL_SECONDS: Final = 0.2


class BulkActions:
    """The bulk actions of one coordinator."""

    def __init__(
        self, coordinator: Coordinator, store: ObjectStore, detector: Detector, controls: Controls, timers: TaskTimers
    ) -> None:
        self._coordinator = coordinator
        self._ledger = coordinator.leader.ledger
        self._store = store
        self._detector = detector
        self._controls = controls
        self._timers = timers

    async def run(
        self, action: TaskAction, selection: TaskSelection, by: str, until: dict[str, int] | None = None
    ) -> BulkResult:
        """Cancel the selected tasks that are unfinished, or retry what has failed in them (`RetryPhase.until`)."""
        result = BulkResult(dry_run=selection.dry_run)
        await self.wait_for_handovers()
        tokens = await self._select(selection, result)
        result.matched = len(tokens)
        table = self._ledger.state.tasks
        tokens = [token for token in tokens if token not in table or not table[token].cancels_all]
        quiet: list[str] = []
        for start in range(0, len(tokens), TASKS_PER_PROBE_MAX):
            batch = tuple(tokens[start : start + TASKS_PER_PROBE_MAX])
            if action == "retry":
                await self.retry(batch, by, result, confirmed=selection.confirm, until=until)
                continue
            answers = await probe(self._coordinator, ProbeTasks(tokens=batch))
            await self._cancel([token for token in batch if has_pending(answers, token)], by, result)
            if answers.reports and not answers.unanswered:
                quiet += (token for token in batch if not has_pending(answers, token))
            else:
                result.unanswered += answers.unanswered or [NO_MEMBERS]
        await self._cancel(await self._unfinished(quiet, result), by, result)
        result.tasks.sort()
        if action == "cancel":
            await self._timers.add_to_cancellation(result, query_of(selection).labels)
        result.unanswered = list(dict.fromkeys(result.unanswered))
        return result

    async def wait_for_handovers(self) -> None:
        """Let moving agents arrive. A retry usually follows the deploy that corrects the mistake."""
        with suppress(TimeoutError):  # the result then says that some agents had no host
            async with asyncio.timeout(_HANDOVER_SECONDS):
                while self._coordinator.leader.moves_agents:  # noqa: ASYNC110 - rare
                    await asyncio.sleep(_POLL_SECONDS)

    async def _select(self, selection: TaskSelection, result: BulkResult) -> list[str]:
        if selection.tokens is not None:
            return list(dict.fromkeys(selection.tokens))
        if not self._ledger.policy.keep_history_ns:
            remedy = "give their tokens, or run `cleancut policy set --keep-history 30d`"
            raise Refused("no-history", f"this cluster keeps no history in which to find tasks; {remedy}")
        answers = await ask_members(self._coordinator, ReadRecords(tasks=True), dict[str, Any])
        lookup = Lookup(self._store, list_sizes, self._ledger.lineage.ancestry.links())
        lookup.overrides = controlled_states(self._ledger.state.tasks)

        def read() -> TaskList:
            for report in answers.reports:
                lookup.take(report)
            return list_tasks(lookup, replace(query_of(selection), limit=_SELECTED_MAX))

        try:
            page = await self._coordinator.in_thread(read, _WAIT_SECONDS)
        except (SnapshotError, TimeoutError) as error:
            raise Refused("store", f"the history cannot be read: {describe(error)}; run `cleancut doctor`") from None
        result.unanswered += answers.unanswered
        result.unanswered += (f"{source.participant}: {source.why}" for source in page.unanswered)
        if page.more:
            result.unanswered.append(f"only the newest {_SELECTED_MAX:,} matches were examined; filter by state too")
        tasks = [task for task in page.tasks if task.state != DONE] if selection.except_done else page.tasks
        # A child fails before the parent that waits for it, and must not be retried after it.
        return [task.token for task in reversed(tasks)]

    async def _unfinished(self, quiet: list[str], result: BulkResult) -> list[str]:
        """Find the tasks whose work only an epoch shows: messages in flight, timers of sleepers, and dead letters."""
        unfinished = []

        async def examine(token: str) -> None:
            verdict = await self._detector.wait(token, until="work")
            if verdict is None or _is_cancellable(verdict.remaining):
                unfinished.append(token)

        try:
            async with asyncio.timeout(_WAIT_SECONDS):
                await asyncio.gather(*map(examine, quiet))
        except TimeoutError:
            result.unanswered.append("no epoch has shown whether the other tasks have finished; run `cleancut doctor`")
        return unfinished

    async def _cancel(self, tokens: list[str], by: str, result: BulkResult) -> None:
        if not result.dry_run:
            for batch in command_batches(tokens):
                await self._wait_for_room(len(batch))
                await self._controls.set_mode(batch, CANCELLED, by, "")
            if tokens:
                # A member that answers has applied the cancellations.
                result.unanswered += (await probe(self._coordinator, ProbeTasks(tokens=(tokens[0],)))).unanswered
        result.tasks += tokens

    async def _wait_for_room(self, count: int) -> None:
        """Wait while earlier cancellations complete. If paused tasks fill the table, the ledger refuses instead."""
        loop = asyncio.get_running_loop()
        most_free = free_controls(self._ledger.state)
        progressed_at = loop.time()
        while self._controls.cancelling and (free := free_controls(self._ledger.state)) < count:
            if free > most_free:
                most_free = free
                progressed_at = loop.time()
            elif loop.time() - progressed_at > _NO_PROGRESS_SECONDS:
                raise Refused(
                    "full",
                    f"{len(self._controls.cancelling):,} cancelled tasks have not ended yet, so the rest were not "
                    "cancelled; repeat the request, which continues with them",
                )
            await asyncio.sleep(_POLL_SECONDS)

    async def retry(
        self,
        tokens: tuple[str, ...],
        by: str,
        result: BulkResult,
        *,
        confirmed: bool = False,
        until: dict[str, int] | None = None,
    ) -> None:
        """Run the phases of a retry for tasks that fit into one probe, and add the outcome to `result`."""
        answers = await probe(self._coordinator, ProbeTasks(tokens=tokens, retry=RetryPhase("list", until=until)))
        unconfirmed = {token: why for report in answers.reports for token, why in report.unconfirmed.items()}
        if unconfirmed and not confirmed:
            # The whole task waits: its other dead letters may be the very work that was compensated.
            result.skipped |= {token: _needs_confirmation(token, why) for token, why in unconfirmed.items()}
            if others := tuple(token for token in tokens if token not in unconfirmed):
                await self.retry(others, by, result, until=until)
            return
        if not result.dry_run:
            requests = tuple(request for report in answers.reports for request in report.failed_requests)
            if requests or unconfirmed:
                reopen = RetryPhase("reopen", requests, confirmed=confirmed, until=until)
                await probe(self._coordinator, ProbeTasks(tokens=tokens, retry=reopen))
            answers = await probe(
                self._coordinator, ProbeTasks(tokens=tokens, retry=RetryPhase("retry", by=by, until=until))
            )
        result.tasks += dict.fromkeys(token for report in answers.reports for token in report.failed_tasks)
        result.retried += sum(report.retried for report in answers.reports)
        result.unanswered += answers.unanswered
        if not answers.reports:
            result.unanswered.append(NO_MEMBERS)
        if not result.retried and (answers.unanswered or not answers.reports):
            raise Refused("not-found-yet", f"nothing was retried: {result.unanswered[0]}; try again")
        if self._ledger.state.suspended:
            result.unanswered.append("some agents have no host at the moment, and their messages were not retried")
        if not all(report.durable for report in answers.reports):
            result.unanswered.append("no epoch has the retry yet, so a crash would bring the dead letters back")


def _is_cancellable(remaining: Remaining) -> bool:
    """Dead letters count too, because a later retry would continue their task."""
    return remaining.has_work or bool(remaining.dead_letters)


def _needs_confirmation(token: str, why: str) -> str:
    return (
        f"{why}. A retry would continue as if that had not happened. If that is safe, run "
        f"`cleancut task retry {shlex.quote(token)} --confirm`, or call retry_failed(confirm=True)"
    )

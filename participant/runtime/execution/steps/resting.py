"""The entries of sleeping turns in the effect ledger.

Rules:
    * When an agent falls asleep, a committed epoch has its turn's journal. Only a rollback to an older epoch can need the
      entries, so they are closed as if the turn had committed. A start reads none of them, and they go with the old epochs.
    * A shared ledger spares the open questions, since any participant may take their answers.
    * An entry is opened again before anything more happens to it. So an answer that its turn has not seen is among the
      few entries that a start reads.
    * In a shared ledger a question may be answered just before it is closed, so it is read once more. No epoch is reported
      until then. After a crash it is thus among the entries that were closed since the epoch, which a start reads, too.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from participant.effects.entries import SUSPENDED_CLAIM, Kind, State
from protocol.errors import Refused, StoreError
from protocol.limits import ROLLBACK_TOLD_SECONDS

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from participant.effects.entries import Entry
    from participant.runtime.execution.steps.ledger_client import LedgerClient
    from participant.runtime.execution.steps.running import Runner


class RestingEntries:
    def __init__(self, ledger: LedgerClient, runner: Runner) -> None:
        self._ledger = ledger
        self._runner = runner
        self._closing: dict[str, asyncio.Task[None]] = {}
        """By agent."""
        self._checks: set[asyncio.Task[None]] = set()
        self.decided: set[str] = set()
        """Tokens of entries with a person's decision. No journal has that, so they stay open."""

    def close(
        self,
        agent: str,
        tokens: Sequence[str],
        questions: Sequence[str],
        after: int,
        suspended: Mapping[str, bytes] | None = None,
    ) -> None:
        """Close the entries of a turn that has fallen asleep or was drained.

        Args:
            agent: Whose turn it is.
            tokens: Its entries, without open questions.
            questions: Its open questions.
            after: The newest epoch.
            suspended: The claim ids of the steps that a drain has suspended, by token. They may end in another ledger,
                so they are marked here, or they would stay in doubt.
        """
        ledger, incarnation, before = self._ledger, self._ledger.fence().incarnation, self._closing.get(agent)
        spare = ledger.extras.spare if ledger.backend.shared else None
        if not ledger.extras.has_places or (ledger.backend.shared and spare is None):
            return

        tokens = [token for token in tokens if token not in self.decided]

        async def write() -> None:
            fence = ledger.fence()
            if fence.incarnation == incarnation:
                for token, claim_id in (suspended or {}).items():
                    await ledger.backend.take(token, fence, SUSPENDED_CLAIM + claim_id, before=claim_id)
                if spare is not None and questions:
                    await spare(questions, fence)
                await ledger.backend.close_turn((*tokens, *questions), after, fence)

        async def close() -> None:
            try:
                if before is not None:
                    await asyncio.wait({before})
                await ledger.ask(write)
                # Another participant may have taken an answer just before.
                for token in questions if ledger.backend.shared else ():
                    if (entry := await self._entry(token)) is not None and entry.ended:
                        await self.reopen(entry)
            finally:
                if self._closing.get(agent) is task:
                    del self._closing[agent]

        if (task := self._runner.spawn(close())) is not None:
            self._closing[agent] = task
            if questions:
                self.holds_epochs(task)

    def holds_epochs(self, task: asyncio.Task[None] | None) -> None:
        """This task may find a closed question with an answer."""
        if task is not None and self._ledger.backend.shared:
            self._checks.add(task)
            task.add_done_callback(self._checks.discard)

    async def wait_checked(self) -> None:
        """Return when an epoch may be reported. Raises `StoreError` if the ledger does not answer."""
        if self._checks and (await asyncio.wait(self._checks, timeout=ROLLBACK_TOLD_SECONDS))[1]:
            why = "it has not said yet whether the questions of sleeping turns are answered"
            raise StoreError("get", "effect ledger", why)

    async def use(self, agent: str, token: str, *, ended_too: bool = False) -> None:
        """A turn that may have slept goes on with this entry, which must not be deleted meanwhile."""
        if (closing := self._closing.get(agent)) is not None:
            await asyncio.wait({closing})
        entry = await self._entry(token)
        if entry is not None and (ended_too or entry.state is State.CLAIMED):
            await self.reopen(entry)

    async def reopen(self, entry: Entry) -> None:
        """Undo `close` for one entry."""
        ledger = self._ledger
        if entry.closed_after >= 0 and ledger.extras.has_places:
            with suppress(Refused):  # it has just gone with its epoch
                await ledger.ask(lambda: ledger.backend.place(entry.token, entry.places, ledger.fence()))

    async def release(self, entry: Entry) -> None:
        """A question was withdrawn while it was closed. It need not be spared any more."""
        ledger = self._ledger
        if entry.closed_after >= 0 and ledger.backend.shared:
            await self.reopen(entry)
            await ledger.ask(lambda: ledger.backend.close_turn((entry.token,), entry.closed_after, ledger.fence()))

    async def ended_questions(self, closed_from: int | None) -> list[Entry]:
        """Questions with an end whose turns have not committed, or have since this epoch. The ledger must know of all rollbacks."""
        ledger = self._ledger
        if (read := ledger.extras.perhaps_undone) is not None:
            return [*filter(_has_ended, await ledger.ask(lambda: read(ledger.fence(), closed_from=closed_from)))]
        return await ledger.search(lambda view: [*filter(_has_ended, view.not_closed_before(closed_from))])

    async def _entry(self, token: str) -> Entry | None:
        return await self._ledger.ask(lambda: self._ledger.backend.entry(token))


def _has_ended(entry: Entry) -> bool:
    return entry.kind is Kind.QUESTION and entry.ended

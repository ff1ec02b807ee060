"""Closes and reopens the effect ledger entries of sleeping turns.

An *open* entry is read at every start. A *closed* one is not, and is pruned with the old epochs unless it is *spared*.

Rules:
    * When an agent falls asleep, a committed epoch contains its turn's journal. Only a rollback to an older epoch can
      need the entries, so they are closed as if the turn had committed.
    * A shared ledger spares unanswered questions, since any participant may accept their answers.
    * An entry is reopened before it is changed again. So an answer that its turn has not seen is among the few entries
      that are read at a start.
    * In a shared ledger a question may be answered just before it is closed, so it is read again afterwards. No epoch
      is reported until then. After a crash it is therefore among the entries closed since the epoch, which a start also
      reads.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from participant.effects.entries import SUSPENDED_CLAIM, Entry, Kind, State
from protocol.errors import Refused, StoreError
from protocol.limits import ROLLBACK_NOTIFY_SECONDS

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from participant.runtime.execution.steps.ledger_client import LedgerClient
    from participant.runtime.execution.steps.running import Runner


class DormantEntries:
    def __init__(self, ledger: LedgerClient, runner: Runner) -> None:
        self._ledger = ledger
        self._runner = runner
        self._closing: dict[str, asyncio.Task[None]] = {}
        """The pending close operation of each agent."""
        self._checks: set[asyncio.Task[None]] = set()
        self.decided: set[str] = set()
        """Tokens of entries that hold an operator's decision. No journal has a copy, so they stay open."""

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
        ledger = self._ledger
        incarnation = self._ledger.fence().incarnation
        before = self._closing.get(agent)
        spare = ledger.extras.spare if ledger.backend.shared else None
        if not ledger.extras.has_places or (ledger.backend.shared and spare is None):
            return

        tokens = [token for token in tokens if token not in self.decided]

        async def write() -> None:
            fence = ledger.fence()
            # After a rollback the turn may need these entries again, so they must stay open.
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
                if ledger.backend.shared:
                    for token in questions:
                        entry = await self._entry(token)
                        if entry is not None and entry.ended:
                            await self.reopen(entry)
            finally:
                if self._closing.get(agent) is task:
                    del self._closing[agent]

        if (task := self._runner.spawn(close())) is not None:
            self._closing[agent] = task
            if questions:
                self.holds_epochs(task)

    def holds_epochs(self, task: asyncio.Task[None] | None) -> None:
        """Delay epoch reports until this task, which may find an answer on a closed question, has finished."""
        if task is not None and self._ledger.backend.shared:
            self._checks.add(task)
            task.add_done_callback(self._checks.discard)

    async def wait_checked(self) -> None:
        """Return when an epoch may be reported. Raises `StoreError` if the ledger does not answer."""
        if self._checks and (await asyncio.wait(self._checks, timeout=ROLLBACK_NOTIFY_SECONDS))[1]:
            why = "timed out checking whether the questions of sleeping turns are answered"
            raise StoreError("get", "effect ledger", why)

    async def use(self, agent: str, token: str, *, ended_too: bool = False) -> bool:
        """Reopen an entry that a resumed turn is about to use, so that it is not pruned. Return whether it exists."""
        if (closing := self._closing.get(agent)) is not None:
            await asyncio.wait({closing})
        entry = await self._entry(token)
        if entry is not None and (ended_too or entry.state is State.CLAIMED):
            await self.reopen(entry)
        return entry is not None

    async def reopen(self, entry: Entry) -> None:
        """Undo `close` for one entry."""
        ledger = self._ledger
        if entry.closed_after >= 0 and ledger.extras.has_places:
            with suppress(Refused):  # it has just been pruned with its epoch
                await ledger.ask(lambda: ledger.backend.place(entry.token, entry.places, ledger.fence()))

    async def release(self, entry: Entry) -> None:
        """Stop sparing a question that was withdrawn while it was closed."""
        ledger = self._ledger
        if entry.closed_after >= 0 and ledger.backend.shared:
            await self.reopen(entry)
            await ledger.ask(lambda: ledger.backend.close_turn((entry.token,), entry.closed_after, ledger.fence()))

    async def ended_questions(self, closed_from: int | None) -> list[Entry]:
        """Return ended questions whose entries are open, or were closed since the epoch `closed_from`.

        The ledger must already know of all rollbacks.
        """
        ledger = self._ledger
        if (read := ledger.extras.perhaps_undone) is not None:
            return [*filter(_has_ended, await ledger.ask(lambda: read(ledger.fence(), closed_from=closed_from)))]
        return await ledger.search(lambda view: [*filter(_has_ended, view.not_closed_before(closed_from))])

    async def _entry(self, token: str) -> Entry | None:
        return await self._ledger.ask(lambda: self._ledger.backend.entry(token))


def _has_ended(entry: Entry) -> bool:
    return entry.kind is Kind.QUESTION and entry.ended

"""Ends what nobody waits for any more: `repeatable` steps whose wait was cancelled, and questions of cancelled turns.

Other steps run to their end, since nobody could tell afterwards whether they have happened.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from participant.effects.entries import WITHDRAWN, Kind, State
from protocol.errors import Refused

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Coroutine, Iterable

    from participant.agents.host import AgentHost
    from participant.effects.entries import Entry
    from participant.runtime.steps.ledger_client import LedgerClient


class Stopper:
    """See the module.

    Args:
        ledger: The effect ledger.
        running: Tokens of the steps that run here.
        spawn: Does something in the background.
    """

    def __init__(
        self, ledger: LedgerClient, running: Container[str], spawn: Callable[[Coroutine[Any, Any, None]], object]
    ) -> None:
        self._ledger = ledger
        self._running = running
        self._spawn = spawn

    def stop(self, token: str, task: asyncio.Task[Any]) -> None:
        """Cancel the task of a `repeatable` step. A function in a thread runs on, and its result is dropped."""
        task.add_done_callback(lambda _: self.abandon(token, repeatable=True))
        task.cancel()

    def withdraw(self, host: AgentHost, turn: bytes, earlier: Iterable[Entry]) -> None:
        """Withdraw the open questions of a turn. `earlier`: entries of its earlier runs, to which this one has not come."""
        tokens = [token for token, question in host.questions.items() if question.message_id == turn]
        for token in (*tokens, *(each.token for each in earlier if each.kind is Kind.QUESTION and not each.ended)):
            self.withdraw_one(host, token)

    def withdraw_one(self, host: AgentHost, token: str) -> None:
        """Withdraw a question, unless it has an end."""
        host.questions.pop(token, None)
        self._spawn(self._withdraw(token))

    def withdraw_orphans(self, host: AgentHost) -> None:
        """A crash may have come after the end of a cancelled turn was saved, and before its questions were withdrawn."""
        if host.undone is not None and (asked := host.undone.open_questions()):
            turns = {message.turn_id for message, _ in host.unhandled()}
            for entry in asked:
                if entry.had_by[-1].message_id not in turns and entry.token not in host.questions:
                    self.withdraw_one(host, entry.token)

    async def _withdraw(self, token: str) -> None:
        ledger = self._ledger
        with suppress(Refused):  # it was not asked yet
            await ledger.ask(lambda: ledger.backend.end(token, ledger.fence(), b"", State.EXPIRED, reason=WITHDRAWN))

    def abandon(self, token: str, *, repeatable: bool = False) -> None:
        """No turn comes to this step again. If it has a claim without an end, see to that."""
        self._spawn(self._abandon(token, repeatable=repeatable))

    async def _abandon(self, token: str, *, repeatable: bool) -> None:
        ledger = self._ledger
        entry = await ledger.ask(lambda: ledger.backend.entry(token))
        if entry is None or entry.state is not State.CLAIMED or token in self._running:
            return
        if repeatable:
            await ledger.ask(lambda: ledger.backend.end(token, ledger.fence(), entry.claim_id, State.RELEASED))
        elif (spare := ledger.extras.spare) is not None:
            # It is in doubt, and stays in sight until somebody settles it.
            await ledger.ask(lambda: spare((token,), ledger.fence()))

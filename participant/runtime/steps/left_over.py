"""Nothing new while something old is left over (P11).

A turn that runs again may want a step that no earlier run has made. That is right if the earlier run ended before it. It
is not if the turn never comes to a step that was done: its function was renamed, or the handler takes another branch. The
new step may then do the same thing a second time, so the turn is parked, and a person decides:

* The new step is the old one (`TakeRecorded`): it gets the recorded result.
* It is another one (`DidNotHappen`): it is done, and the old one stays as it is.

The decision is kept in `Entry.accepted` of the step that is left over.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from participant.agents.failures.failed_steps import round_of
from participant.agents.steps.rules import PLAIN, StepDiverged, StepUndecided, TurnSteps, step_call
from participant.effects.entries import State, intent_digest
from participant.effects.ledger import Claimed
from participant.runtime.replay.run import Begun, Run, run_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.agents.context import Context
    from participant.agents.host import AgentHost
    from participant.agents.steps.rules import StepCall
    from participant.agents.trail import Made
    from participant.effects.entries import Entry
    from participant.runtime.steps.ledger_client import LedgerClient
    from protocol.epochs.journal import Position

LEFT_OVER: Final = b"left over:"
"""Accepted as it is, the step is passed over. With a digest behind it, that new step has taken its result."""


class LeftOver:
    """Checks new steps.

    Args:
        ledger: The effect ledger.
        token_at: Gives the token of a position in a turn, for a round.
    """

    def __init__(self, ledger: LedgerClient, token_at: Callable[[AgentHost, Context, Position, int], str]) -> None:
        self._ledger = ledger
        self._token_at = token_at

    async def check(self, host: AgentHost, context: Context, begun: Begun, call: StepCall, token: str) -> None:
        """Return when a step that no earlier run has finished may be claimed.

        Raises:
            Parking: A step is left over.
        """
        run = run_of(context)
        if call.repeatable or not any(run.left_over()):
            return
        known = await self._entry(token)
        if known is not None and known.state is not State.RELEASED:
            return  # it was begun before, or another turn has made it
        await run.stall(begun, lambda: not any(run.left_over()))
        mark = LEFT_OVER + intent_digest(msgspec.msgpack.encode((call.name, call.key, call.intent)))
        undecided: list[Entry] = []
        for made in list(run.left_over()):
            left = await self._recorded(host, context, run, call, made)
            if left is None:
                continue
            run.calls.tokens[left.token] = None
            if left.accepted == mark:
                await self._put(self._ledger.new_entry(host.id, context, call, token), left.result)
                return
            if not left.accepted.startswith(LEFT_OVER):
                undecided.append(left)
        if undecided:
            left = next((each for each in undecided if each.intent == call.intent), undecided[0])
            raise _parking(host.id, left, call, mark)

    async def check_commit(self, host: AgentHost, context: Context, left_over: list[Made]) -> None:
        """Return if a commit may leave these steps behind.

        Raises:
            Parking: It may not.
        """
        run = run_of(context)
        call = step_call(
            host.id, TurnSteps(), lambda: None, (), {},
            name="ctx.commit", retry=None, resolve=None, idempotent=False, intent=(), diverged="refuse",
        )  # fmt: skip
        for made in left_over:
            left = await self._recorded(host, context, run, call, made)
            run.cancel_if_over()
            if left is None:
                continue
            run.calls.tokens[left.token] = None
            if not left.accepted.startswith(LEFT_OVER):
                parking = _parking(host.id, left, call, LEFT_OVER + call.intent)
                if left.state is State.DONE:
                    sentence = (
                        f"agent {host.id}: step {left.name}{left.shown} was done and is left over: the handler has started "
                        "again, and calls ctx.commit() before it comes to that step. After the commit, the step would be "
                        "done once more. Put what was committed before under `if not ctx.committed:`, or commit all the "
                        f"same (`cleancut effects settle {left.token} --did-not-happen`)"
                    )
                    parking.args = (sentence,)
                raise parking

    async def _recorded(self, host: AgentHost, context: Context, run: Run, call: StepCall, made: Made) -> Entry | None:
        """The entry of a step, if that was done or may have been."""
        journal = host.journals.get(context.turn_id, {})
        token = run.tokens.get(made.position) or self._token_at(
            host, context, made.position, round_of(journal, made.position)
        )
        entry, finished = await self._entry(token), journal.get(made.position)
        if entry is None and finished is not None and finished.state == State.DONE.value:
            # It was done at another participant. A decision about it needs an entry here.
            names = ("name", "ordinal", "key", "intent", "shown")
            like = self._ledger.new_entry(host.id, context, call, token)
            fields = {name: getattr(finished, name) for name in names}
            traits = msgspec.msgpack.encode(made.traits)
            entry = await self._put(msgspec.structs.replace(like, places=(), traits=traits, **fields), finished.result)
        return entry if entry is not None and entry.state in {State.DONE, State.CLAIMED} else None

    async def _entry(self, token: str) -> Entry | None:
        return await self._ledger.ask(partial(self._ledger.backend.entry, token))

    async def _put(self, entry: Entry, result: bytes) -> Entry:
        ledger = self._ledger
        found = await ledger.ask(lambda: ledger.backend.claim(entry, ledger.fence()))
        if isinstance(found, Claimed):
            found = await ledger.ask(
                lambda: ledger.backend.end(entry.token, ledger.fence(), entry.claim_id, State.DONE, result=result)
            )
        return found.entry


def _parking(agent: str, left: Entry, call: StepCall, mark: bytes) -> StepUndecided | StepDiverged:
    recorded, wanted = f"{left.name}{left.shown}", f"{call.name}{call.shown}"
    now = f"is left over: the turn runs again, does not come to it, and wants {wanted}"
    if left.state is State.CLAIMED:
        sentence = (
            f"agent {agent}: step {recorded} was begun and {now}. Find out whether it happened, and settle {left.token}"
        )
        return StepUndecided(agent, left.name, left.token, mark, PLAIN, sentence)
    error = StepDiverged(agent, left.name, left.token, mark, call.result, recorded=recorded, wanted=wanted)
    sentence = (
        f"agent {agent}: step {recorded} was done and {now}. If both are one step, take the recorded result (`cleancut "
        f"effects settle {left.token} --take-recorded`). If the new one is still to be done, say --did-not-happen"
    )
    error.args = (sentence,)
    return error

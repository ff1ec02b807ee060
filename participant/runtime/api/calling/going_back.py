"""`undo`, `redo` and `copy` for all that can call an agent."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from participant.agents.hosting.cancelling import WhenBusy, check_when_busy
from participant.logs.inputs import check_token
from protocol.ids import agent_id
from protocol.limits import UNDO_LOOK_SECONDS
from protocol.undo.report import UndoReport

if TYPE_CHECKING:
    from protocol.undo.orders import Look, Redo, Undo


class GoingBack:
    """A base for classes with the method ``call``."""

    async def undo(
        self,
        agent: str,
        before: str | None = None,
        *,
        check: bool = False,
        alone: bool = False,
        overwrite: bool = False,
        when_busy: WhenBusy = "refuse",
        token: str = "",
        timeout: float | None = 60,
    ) -> UndoReport:
        """Revert what an input and later ones did to an agent's fields, timers and files. Its kind needs ``undo=``.

        Agents that this input and later ones have reached go back with it. Steps and outputs stay done.

        Args:
            agent: ``kind/name``.
            before: The token of the input, or its id in hex if it had none. Default: the newest input.
            check: Change nothing, and return a preview with the differences.
            alone: Leave all other agents as they are.
            overwrite: Also revert files that somebody else has changed since. They are conflicts otherwise.
            when_busy: If the agent has other work: ``refuse`` this order, ``cancel`` that work, or ``wait`` behind it.
            token: A name for this order. Given again, it has no effect and gets the same answer.
            timeout: Seconds; None: no limit.

        Raises:
            Refused: Nothing has gone back. ``tied``: another agent cannot go along. ``not-kept``, ``no-undo``,
                ``agent-busy`` and ``does-not-fit`` are about the agent itself.
            CallTimeout: No answer came in time. The order is still carried out, if it was taken.
        """
        from protocol.undo.orders import Undo

        order = Undo("" if before is None else check_token(before), bool(alone), bool(overwrite))
        return await self._go(agent, order, when_busy, token, timeout, check=check)

    async def redo(
        self,
        agent: str,
        *,
        check: bool = False,
        alone: bool = False,
        overwrite: bool = False,
        when_busy: WhenBusy = "refuse",
        token: str = "",
        timeout: float | None = 60,
    ) -> UndoReport:
        """Take an agent's last `undo` back, with the same arguments. No handler runs again.

        Raises:
            Refused: As for `undo`. ``nothing-to-redo``: the agent has handled a message since.
        """
        from protocol.undo.orders import Redo

        return await self._go(agent, Redo(bool(alone), bool(overwrite)), when_busy, token, timeout, check=check)

    async def copy(
        self,
        agent: str,
        to: str,
        *,
        before: str | None = None,
        timers: bool = True,
        token: str = "",
        timeout: float | None = 60,
    ) -> UndoReport:
        """Give a new agent the fields, timers and files of another one, which works on. Their kind needs ``undo=``.

        Args:
            agent: ``kind/name``.
            to: An agent of the same kind that has handled no message.
            before: Copy it as it was before this input. Default: as it is after its last message.
            timers: False leaves out its timers, except the schedules of its class. Otherwise they fire at both
                agents, and the report lists them.
            token: As for `undo`.
            timeout: Seconds; None: no limit.

        Raises:
            Refused: As for `undo`. ``agent-exists``: see `to`; or its folder is not empty.
        """
        from protocol.undo.orders import Copy

        order = Copy(agent_id(agent), "" if before is None else check_token(before), bool(timers))
        return await self._order(to, order, token=token, timeout=timeout)

    async def _order(self, agent: str, order: object, **settings: object) -> UndoReport:
        from protocol.undo.orders import read_answer

        answer = await cast("Any", self).call(agent, order, answer=Any, **settings)
        return cast("UndoReport", read_answer(answer, UndoReport))

    async def _go(
        self, agent: str, order: Undo | Redo, when_busy: WhenBusy, token: str, seconds: float | None, *, check: bool
    ) -> UndoReport:
        from protocol.undo.domino import demand_possible, preview

        async def ask(whom: str, look: Look) -> object:
            limit = seconds if whom == agent else min(seconds or UNDO_LOOK_SECONDS, UNDO_LOOK_SECONDS)
            return await cast("Any", self).call(whom, look, answer=Any, timeout=limit)

        check_when_busy(when_busy)
        if check:
            return await preview(agent, order, ask)
        if not token and when_busy != "wait":  # an order with a token may have been carried out already
            await demand_possible(agent, order, ask)
        return await self._order(agent, order, token=token, timeout=seconds, when_busy=when_busy)

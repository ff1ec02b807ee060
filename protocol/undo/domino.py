"""Decides who goes back together. Pure: the caller says how an agent is asked.

Afterwards each message must be both sent and handled, or neither. So an undone turn takes along the turns on what it has
sent. Only the named agent loses other work: its later inputs and timers. Whatever else stands in the way is a *tie*.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, TypeAlias

from protocol.calls import UNDO_PREFIX
from protocol.envelope import OUTSIDE
from protocol.errors import Refused, SnapshotError
from protocol.limits import UNDO_AGENTS_MAX, UNDO_ROWS_MAX
from protocol.undo.orders import Look, Place, Redo, Undo, View, read_answer
from protocol.undo.report import AgentChange, Tie, UndoReport

if TYPE_CHECKING:
    from protocol.undo.records import Handled, Sent

Ask: TypeAlias = Callable[[str, Look], Awaitable[Any]]


def demand_undo(agent: str, keeps: int) -> None:
    """Raise `Refused` for an agent that keeps nothing."""
    if not keeps:
        raise Refused("no-undo", f"{agent} keeps no past: give its kind undo=50, which holds for inputs from then on")


def start_of(agent: str, view: View, order: Undo | Redo) -> Place:
    """Where the named agent is to go. Raises `Refused`."""
    demand_undo(agent, view.keeps)
    if isinstance(order, Redo):
        if not view.order:
            raise Refused("nothing-to-redo", f"{agent} has undone nothing since the last message that it has handled")
        return Place(agent, view.stamp, None)
    inputs = [each for each in view.handled if each.begins]
    if found := [each for each in inputs if order.before in {"", each.origin}]:
        return Place(agent, view.stamp, found[-1].number)
    wanted = f"the input {order.before!r:.200}" if order.before else "any input"
    raise Refused(
        "not-kept",
        f"{agent} cannot go back behind {wanted}. It keeps its last {view.keeps} inputs, unless they are undone or came "
        f"before a change of its state_version. The newest: {', '.join(each.origin for each in inputs[-5:]) or 'none'}",
    )


class Domino:
    """One search, from the view of the named agent."""

    def __init__(self, agent: str, view: View, ask: Ask, look: Look) -> None:
        self._root, self._ask, self._look = agent, ask, look
        self._views = {agent: view}
        self._silent: dict[str, str] = {}
        self._ties: dict[str, Tie] = {}
        self._undone: dict[str, dict[int, Handled]] = {}
        self._sent: dict[tuple[str, bytes], Sent] = {}
        self._by_id: dict[str, dict[bytes, list[Handled]]] = {}

    async def plan(self, order: Undo | Redo) -> tuple[list[Place], list[Tie]]:
        """Who goes where, the named agent first, and who cannot. Raises `Refused`."""
        start = start_of(self._root, self._views[self._root], order)
        if order.alone:
            return [start], []
        others = await (self._forward() if start.first is None else self._back(start.first))
        places = [each for each in others if each.agent != self._root and each.agent not in self._ties]
        return [start, *places], [*self._ties.values()][:UNDO_ROWS_MAX]

    async def _view(self, agent: str) -> View | None:
        if agent not in self._views and agent not in self._silent:
            if len(self._views) + len(self._silent) >= UNDO_AGENTS_MAX:
                raise Refused(
                    "tied", f"this has reached more than {UNDO_AGENTS_MAX} agents: to change only one, give alone=True"
                )
            try:
                self._views[agent] = read_answer(await self._ask(agent, self._look), View)
            except (SnapshotError, TimeoutError) as error:
                self._silent[agent] = f"cannot be asked: {error}"
        return self._views.get(agent)

    def _tie(self, agent: str, message: Sent | Handled | None, why: str, *, passing: bool = False) -> None:
        if agent not in self._ties or (self._ties[agent].passing and not passing):
            named = ("", "") if message is None else (message.id.hex(), message.type)
            self._ties[agent] = Tie(agent, *named, f"{agent} {why}", passing)

    async def _forward(self) -> list[Place]:
        own, places = self._views[self._root], []
        went = f"has gone back together with {self._root}, and"
        for agent in (each for each in own.together if each != self._root):
            if (view := await self._view(agent)) is None:
                self._tie(agent, None, f"{went} {self._silent[agent]}")
            elif view.order != own.order:
                self._tie(agent, None, f"{went} has handled something else since")
            elif view.busy:
                self._tie(agent, None, f"{went} is busy with a {view.busy}", passing=True)
            else:
                places.append(Place(agent, view.stamp, None))
        return places

    async def _back(self, first: int) -> list[Place]:
        coming = deque((self._root, each) for each in self._views[self._root].handled if each.number >= first)
        followed: set[tuple[str, str]] = set()
        while coming:
            agent, turn = coming.popleft()
            if turn.number in self._undone.setdefault(agent, {}):
                continue
            self._undone[agent][turn.number] = turn
            for key in (each for each in turn.keys if agent != self._root and (agent, each) not in followed):
                followed.add((agent, key))
                coming += ((agent, x) for x in self._views[agent].handled if x.timer == key and x.number > turn.number)
            for sent in turn.sent:
                coming += ((sent.target, each) for each in await self._turns_on(agent, sent))
        self._tie_senders()
        self._tie_those_that_went_on()
        return [Place(agent, self._views[agent].stamp, min(turns)) for agent, turns in self._undone.items()]

    async def _turns_on(self, source: str, sent: Sent) -> list[Handled]:
        agent, got = sent.target, f"was sent a {sent.type} by {source}, and"
        self._sent[agent, sent.id] = sent
        if (view := await self._view(agent)) is None or not view.keeps:
            self._tie(agent, sent, f"{got} {self._silent.get(agent, 'its kind has no undo=')}")
            return []
        if agent not in self._by_id:
            self._by_id[agent] = {}
            for each in view.handled:
                self._by_id[agent].setdefault(each.id, []).append(each)
        found = self._by_id[agent].get(sent.id, [])
        # The call of a running turn is cancelled with it.
        ends = self._look.waiting and sent.failed_at
        if view.busy and agent != self._root and not ends:
            self._tie(agent, sent, f"{got} is busy with a {view.busy}", passing=True)
        elif not found and sent.failed_at <= view.dropped:
            self._tie(
                agent,
                sent,
                f"{got} has not handled it yet, or does not keep it any more, as after a new state_version",
                passing=True,
            )
        return found

    def _tie_senders(self) -> None:
        for turn in self._undone[self._root].values():
            if turn.source != OUTSIDE and not turn.timer and (self._root, turn.id) not in self._sent:
                self._tie(turn.source, turn, f"has sent {self._root} a {turn.type}, which would be lost")

    def _tie_those_that_went_on(self) -> None:
        for agent, turns in self._undone.items():
            first = turns[min(turns)]
            later = (each for each in self._views[agent].handled if each.number > first.number)
            if other := next((each for each in later if each.number not in turns), None):
                since = f"has since handled a {other.type} from {other.source}, of task {other.origin or '-'}"
                self._tie(agent, first, f"was sent a {first.type} by {first.source}, and {since}")


async def preview(agent: str, order: Undo | Redo, ask: Ask) -> UndoReport:
    """What an order would do now. It takes only reads. Raises `Refused`, and what `ask` raises."""
    look = Look(waiting=isinstance(order, Undo))
    places, ties = await Domino(agent, read_answer(await ask(agent, look), View), ask, look).plan(order)
    changes = []
    for place in places:
        answer = await ask(place.agent, Look(look.waiting, place, overwrite=order.overwrite))
        changes.append(read_answer(answer, AgentChange))
    return UndoReport(done=False, agents=changes, ties=ties)


async def demand_possible(agent: str, order: Undo | Redo, ask: Ask) -> None:
    """Raise `Refused` before a mistyped order cancels a turn, or begins an agent."""
    view = read_answer(await ask(agent, Look(waiting=isinstance(order, Undo))), View)
    if not view.busy.startswith(UNDO_PREFIX):  # else the other order may make this one possible
        start_of(agent, view, order)

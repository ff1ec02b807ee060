"""Finds the backers of undone side effects, among the entries of the effect ledger. No I/O.

`participant.agents.rollbacks.backings` has the rules. The evidence is:
    * A sender is named in the entry (`Entry.sent_by`).
    * A callee is named in a page of its caller's replay history. It backs the next side effect after that call. That
      may be the caller's own, one of a later callee, or one of the caller's caller.

Turns that a release up to 0.8.0 has begun have no backers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from participant.agents.replay.history import Standing, decode_page
from participant.agents.rollbacks.backings import Backing
from participant.agents.rollbacks.turn_order import read_backers, read_sent_by
from participant.agents.rollbacks.undone_effects import find_effects
from participant.effects.entries import LEFT_OVER, Entry, Kind
from participant.effects.left_out import left_out_by

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterator, Sequence

    from participant.effects.recovery_history import RecoveryHistory

_CALL_DEPTH_MAX: Final = 32
"""How far calls inside calls are followed. A chain of child workflows may be longer than Python's stack."""


class _Request(NamedTuple):
    callee: str
    placed_by: Entry
    """The page whose time gives the request its place among the others."""
    last_sent_by: Entry


class Links(NamedTuple):
    """The part of an agent's order of turns that one entry has."""

    claimed_at: int
    token: str
    """The entry's id if it is the agent's own, and so ends with the link of its own turn. Otherwise empty."""
    order: bytes


class UndoneCauses:
    """What has led to the undone side effects of all agents.

    Args:
        entries: The entries that may be undone, in the order of their claims.
        history: The rollbacks so far.
        is_undone: Whether a rollback has undone an entry, and nothing has accounted for it since.
    """

    def __init__(self, entries: Sequence[Entry], history: RecoveryHistory, is_undone: Callable[[Entry], bool]) -> None:
        self._history = history
        self._undone = {entry.token: entry for entry in entries if is_undone(entry)}
        self._effects = {effect.token: effect for effect in find_effects(entries, lambda _: False)}
        self._actions: dict[bytes, list[bytes | str]] = {}
        """By turn, the ids of its requests (bytes), and of its steps that have acted (text)."""
        self._callers: dict[bytes, tuple[bytes, int]] = {}
        """By request, its caller's turn and its index among that turn's actions."""
        self._next_steps: dict[bytes, list[str]] = {}
        """By turn, the first step at or after each action, or ""."""
        self._requests: dict[bytes, _Request] = {}
        for entry in entries:
            if entry.kind is Kind.REPLAY_HISTORY and entry.result:
                self._add_requests(entry)
            elif (effect := self._effects.get(entry.token)) is not None:
                self._actions.setdefault(effect.turn_id, []).append(entry.token)

    def _add_requests(self, entry: Entry) -> None:
        page = decode_page(entry.result)
        actions = self._actions.setdefault(entry.message_id, [])
        for request_id, recorded in page.requests:
            if request_id in self._callers:
                continue  # a page may be written again
            self._callers[request_id] = entry.message_id, len(actions)
            actions.append(request_id)
            if page.standing is Standing.OWN:
                callee = self._history.ancestry.current_name(recorded.target, entry.incarnation)
                self._requests[request_id] = _Request(callee, placed_by=entry, last_sent_by=entry)
        for request_id, keeps_order in page.repeated:
            if (known := self._requests.get(request_id)) is not None:
                self._requests[request_id] = _Request(known.callee, known.placed_by if keeps_order else entry, entry)

    def requests(self) -> dict[str, list[tuple[bytes, str]]]:
        """Return by callee its undone requests in their order, each with the step that has followed it."""
        newest: dict[str, int] = {}
        for request_id, request in self._requests.items():
            if self._step_after(request_id):
                newest[request.callee] = max(newest.get(request.callee, 0), request.placed_by.incarnation)
        by_callee: dict[str, list[tuple[bytes, str]]] = {}
        for request_id, request in sorted(self._requests.items(), key=lambda item: item[1].placed_by.claimed_at):
            step = self._step_after(request_id)
            # An earlier replay has not repeated it, and has let a later request lead to a side effect.
            is_overtaken = not step and self._was_undone_by(request.last_sent_by, newest.get(request.callee, 0))
            if request.placed_by.token in self._undone and not is_overtaken:
                by_callee.setdefault(request.callee, []).append((request_id, step))
        return by_callee

    def _was_undone_by(self, page: Entry, incarnation: int) -> bool:
        rollbacks = self._history.ancestry.recent_rollbacks
        return any(page.incarnation < one.incarnation <= incarnation and one.epoch <= page.after for one in rollbacks)

    def unplaced_requests(self) -> set[bytes]:
        """Return the ids of the requests that have no place in that order, but are not new either."""
        undone = (request_id for request_id, known in self._requests.items() if known.placed_by.token in self._undone)
        return self._callers.keys() - set(undone)

    def backings(self) -> Iterator[Backing]:
        """Yield the backings of the undone side effects."""
        is_left_out = left_out_by(self._history)
        callees = ((callee, token, b"") for callee, requests in self.requests().items() for _, token in requests)
        for backer, token, message_id in (*callees, *self._senders()):
            entry = self._undone.get(token)
            if entry is None or entry.accepted.startswith(LEFT_OVER):
                continue
            owner = self._history.agent_of(entry)
            if backer != owner:
                effect = replace(self._effects[token], binds=True)
                yield Backing(backer, owner, effect, message_id, is_left_out(entry))

    def orders(self, backers: Container[str]) -> dict[str, list[Links]]:
        """Return what the undone entries have of these agents' orders."""
        orders: dict[str, list[Links]] = {}
        for entry in self._undone.values():
            if entry.order and (owner := self._history.agent_of(entry)) in backers:
                orders.setdefault(owner, []).append(Links(entry.claimed_at, entry.token, entry.order))
            for name, order in read_backers(entry.order_of_backers).items():
                if (backer := self._history.ancestry.current_name(name, entry.incarnation)) in backers:
                    orders.setdefault(backer, []).append(Links(entry.claimed_at, "", order))
        return orders

    def _senders(self) -> Iterator[tuple[str, str, bytes]]:
        for entry in self._undone.values():
            if entry.sent_by and (token := self._first_step_of(entry)):
                message_id, sender = read_sent_by(entry.sent_by)
                yield self._history.ancestry.current_name(sender, entry.incarnation), token, message_id

    def _first_step_of(self, entry: Entry) -> str:
        """Return the step that an entry is, or the first that its turn's calls have led to."""
        if entry.token not in self._effects:
            return ""
        return self._steps_from(entry.message_id)[0] if entry.kind is Kind.REPLAY_HISTORY else entry.token

    def _step_after(self, request_id: bytes) -> str:
        """Return the first step that has followed the answer to a request, or ""."""
        for _ in range(_CALL_DEPTH_MAX):
            if request_id not in self._callers:
                break
            turn_id, index = self._callers[request_id]
            if token := self._steps_from(turn_id)[index + 1]:
                return token
            request_id = turn_id  # a callee's turn has the id of its request
        return ""

    def _steps_from(self, turn_id: bytes, depth: int = 0) -> list[str]:
        """Return the first step at or after each action of a turn, and a last item "" for its end."""
        if depth == _CALL_DEPTH_MAX:
            return [""]
        if turn_id not in self._next_steps:
            steps = [""]
            for action in reversed(self._actions.get(turn_id, ())):
                own = self._steps_from(action, depth + 1)[0] if isinstance(action, bytes) else action
                steps.append(own or steps[-1])
            self._next_steps[turn_id] = steps[::-1]
        return self._next_steps[turn_id]

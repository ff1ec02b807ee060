"""After a rollback, lets no turn pass the side effects that it has undone. No I/O.

An account with 100 has paid one withdrawal of 100, and rejected a second. A rollback restores the balance, and now the
second withdrawal arrives first. If it paid, the first would be rejected, and no state would show its payment.

While an agent has such side effects (`participant.agents.rollbacks.undone_effects`), these rules hold:
    1. Its turns repeat in their recorded order (`participant.agents.rollbacks.turn_order`). The next one is *due*.
    2. Any other turn is *set aside* before its first side effect, and before it commits a change of the state.
       Its message stays in the mailbox. A turn that gets an undone result, as in a join, is not set aside.
    3. No time ends the wait for a side effect. Only its replay does, or an operator who writes it off.
    4. A due turn without a side effect may never come, as if its input is left out. It is awaited for `WAIT_NS`.
    5. The order is then unknown. Repeated work may lead to the side effects, so it commits as it arrives, until
       one of them is `WAIT_NS` overdue. New work and new side effects always wait. So does a change of which another
       agent would learn, unless its turn is known to have come before the side effects (`_may_tell_others`). If an
       earlier turn is lost, even that one waits: a gift could use the money that a lost deposit no longer covers.
    6. Each sender's messages keep their order, except where the rollback itself has changed it (`_Hold`). If an
       agent now sends a change ahead of the due turn, the recorded order cannot be kept, and counts as unknown.
    7. A turn may take its own undone results out of order, but has no new side effect ahead of an older undone one.
    8. Input that a restore has left out does not return, so an equal step of another turn is no repetition of its own.
       While one of its side effects binds, taking another turn's result counts as a new side effect.
    9. An agent without fields waits on behalf of a sender, whose state lacks the payment that it had ordered. That
       wait ends as soon as the message is in the mailbox again.
    10. An undo command cannot be set aside, so it does not begin before the turns that it has followed. It sets a
        timer again only if that has fired, and the turn of that second timer may have a record.

An agent that depends on another's side effect waits in the same way (`participant.agents.rollbacks.backings`).
"""

from __future__ import annotations

from enum import IntEnum
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from participant.agents.endings import half_done
from participant.agents.mailbox.cancelling import mark_of
from participant.agents.mailbox.retries import Fired
from participant.agents.rollbacks.turn_order import NAME_BYTES, TurnOrder, name_of
from participant.agents.scheduling import timers
from participant.agents.steps.rules import PLAIN, Parking
from participant.agents.steps.side_effects import side_effects
from protocol.calls import UNDO_PREFIX
from protocol.envelope import OUTSIDE, Envelope

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from participant.agents.hosting.host import AgentHost
    from participant.agents.hosting.turn import Turn
    from participant.agents.rollbacks.backings import Backings
    from participant.agents.rollbacks.undone_effects import UndoneEffect
    from protocol.restore.ancestry import Ancestry

WAIT_NS: Final = 10_000_000_000
"""Replayed turns take their recorded results, so the next one comes far sooner."""


class SetAside(Parking):
    """Ends an attempt that must wait. Like any `Parking`, it holds even if the handler catches it."""

    def __init__(self, agent: str) -> None:
        super().__init__(agent, "", "", b"", PLAIN, "it waits for the side effects that a rollback has undone")


class _Hold(IntEnum):
    """Which later messages of its sender may pass a message that waits."""

    NONE = 0
    NEW_WORK = 1
    """Repeated work passes, since it came first."""
    INPUT = 2
    """A message that is next passes. All input has one sender, but each participant replays its own at its own pace."""
    ALL = 3


class _Search(NamedTuple):
    """A search of the mailbox that has found nothing to run. The next one continues from its end."""

    length: int
    last: Envelope
    holds: dict[str, _Hold]
    """By sender, the strongest hold among its messages."""
    has_due: bool


class UndoneWork:
    """One agent's undone side effects, and the messages that wait for them.

    Args:
        effects: The side effects, oldest first.
        order: The recorded order of their turns.
        backings: Those of all agents.
        ancestry: The rollbacks so far.
        left_out: The ids of the entries whose input a restore has left out.
    """

    def __init__(
        self,
        effects: Iterable[UndoneEffect],
        order: TurnOrder,
        backings: Backings,
        ancestry: Ancestry,
        left_out: Iterable[str] = (),
    ) -> None:
        self._backings = backings
        self.effects = {effect.token: effect for effect in effects}
        self._binding = {token for token, effect in self.effects.items() if effect.binds}
        self._left_out = self._binding.intersection(left_out)
        self._by_turn: dict[bytes, set[str]] = {}
        """By name, the turns that are still to come, each with its side effects."""
        for effect in self.effects.values():
            self._by_turn.setdefault(effect.turn_id[:NAME_BYTES], set()).add(effect.token)
        self._ranks = {name: rank for rank, name in enumerate(self._by_turn)}
        self._orphans: set[str] = set()
        """The binding side effects whose turns have ended without them."""
        self._overdue: set[str] = set()
        """The binding side effects that the replay has failed to reach in time. No repeated work may pass them."""
        self._resent: set[str] = set()
        """In an agent without fields, the side effects whose messages are queued again."""
        self._recorded = order
        self._order = order
        """The order to keep. It is empty once the recorded one has been given up."""
        self._unplaced: dict[bytes, str] = {}
        """The ids and senders of the messages that wait because they may have come after the side effects."""
        self._early_senders: set[str] = set()
        """The senders that have a turn in the mailbox which is recorded before the side effects."""
        self._incarnation = max((effect.incarnation for effect in self.effects.values()), default=0)
        self._was_restored = ancestry.last_restore > self._incarnation
        self._may_lack_turn = any(rule.incarnation > self._incarnation for rule in ancestry.left_out)
        """A turn from before the side effects may be lost, so that the others need not leave enough for them."""
        self._accepted: set[bytes] = set()
        """The ids of the messages that an operator lets pass."""
        self._set_aside: dict[bytes, bool] = {}
        """The ids of the messages that were set aside, each with whether it is new work."""
        self._acting: set[bytes] = set()
        """Those that have wanted a side effect."""
        self._moved: tuple[bytes, bytes] = b"", b""
        """The id of the message that was last moved to the head, and of the one that was in front of it."""
        self._calling = b""
        """The name of the last turn that has begun to repeat its calls. Its journal may not show that yet."""
        self._search: _Search | None = None
        self._is_blocked = False
        self.waits_since: int | None = None
        """Since when a message or an orphan has waited, without any progress of the replay."""
        self._reviewed_wait: int | None = None
        self._has_waited = False
        """A wait has lasted for `WAIT_NS`. What does not bind is awaited no longer."""

    @property
    def binds(self) -> bool:
        """Whether a side effect is left that no turn may pass."""
        return bool(self._binding)

    @property
    def binds_left_out(self) -> bool:
        """Whether one of them is from input that a restore has left out."""
        return bool(self._left_out)

    def blocks_next_message(self, host: AgentHost) -> bool:
        """Whether the message at the head waits, and so do all others."""
        return self._is_blocked and host.turn is None and bool(host.mailbox)

    # --- progress -----------------------------------------------------------------------------------------------------

    def accounted_for(self, token: str) -> None:
        """A turn has reached this side effect, or it has turned out not to have happened."""
        effect = self.effects.pop(token, None)
        if effect is None:
            return
        self._backings.close(token)
        self._binding.discard(token)
        self._left_out.discard(token)
        self._orphans.discard(token)
        self._overdue.discard(token)
        name = effect.turn_id[:NAME_BYTES]
        if name in self._by_turn:
            self._by_turn[name].discard(token)
            if not self._by_turn[name]:
                del self._by_turn[name]
        self._progress()

    def written_off(self, effect: UndoneEffect) -> None:
        """An operator has decided that a side effect, and so its turn, is no longer awaited."""
        self._order.remove(effect.turn_id)
        self.accounted_for(effect.token)

    def effects_of(self, turn_id: bytes) -> list[str]:
        """Return the ids of the side effects that a turn has yet to reach."""
        return sorted(self._by_turn.get(turn_id[:NAME_BYTES], ()))

    def calls_again(self, turn_id: bytes) -> bool:
        """Account for a turn's undone calls, and return whether it had any. Their callees answer for the rest."""
        calls = [token for token in self.effects_of(turn_id) if self.effects[token].is_call]
        for token in calls:
            self._calling = turn_id[:NAME_BYTES]
            self.accounted_for(token)
        return bool(calls)

    def turn_over(self, turn_id: bytes) -> None:
        """A turn has ended, and will not run again."""
        self._set_aside.pop(turn_id, None)
        self._acting.discard(turn_id)
        self._backings.has_returned(turn_id)
        self.calls_again(turn_id)
        tokens = self._by_turn.pop(turn_id[:NAME_BYTES], set())
        self._orphans |= tokens & self._binding
        self._resent -= tokens
        if self._order.remove(turn_id) or tokens:
            self._progress()

    def backings_closed(self) -> None:
        """A side effect of another agent is no longer awaited."""
        self._set_aside.clear()
        self._progress()

    def let_pass(self, host: AgentHost) -> None:
        """An operator has decided that the queued messages run as they have come. The side effects still bind."""
        self._accepted = {message.id for message, _ in host.unhandled()}
        self._order = TurnOrder()
        self._set_aside.clear()
        self._progress()

    def _progress(self) -> None:
        """Try the messages again that were set aside. New work has no chance while anything binds."""
        self.waits_since = self._search = None
        self._unplaced.clear()
        self._early_senders.clear()
        self._set_aside = {message: True for message, is_new in self._set_aside.items() if is_new and self.binds}

    def is_overdue(self, now: int) -> bool:
        """Whether the replay has stood still for `WAIT_NS`, although something waits for it."""
        return self.waits_since is not None and now >= self.waits_since + WAIT_NS

    # --- before a turn ------------------------------------------------------------------------------------------------

    def choose_next(self, host: AgentHost, now: int, is_paused: Callable[[Envelope], bool] | None) -> bool:
        """Move a message that may run to the head of the mailbox. Return False if all must wait."""
        self._is_blocked = False
        if not (self.effects or self._backings.binds(host.id)):
            return True
        self._may_lack_turn |= self._order.is_dead_end(host)
        self.review(host, now)
        if self._set_aside:
            self._release_by_queue(host)
        head = host.mailbox[0][0]
        is_frozen = host.retries.is_frozen(host.mailbox)
        if not (head.id in self._set_aside if is_frozen else self._waits(host, head)):
            self._search = None
            if self._backings.begins(head):
                self.waits_since = None
            return True
        if self.waits_since is None:
            self.waits_since = now
        index = None if is_frozen else self._find_runnable(host, is_paused)
        if index is None and not is_frozen and self._has_sender_reordered(host):
            self._order = TurnOrder()
            self._progress()
            return self.choose_next(host, now, is_paused)
        if index is None:
            self._is_blocked = True
            return False
        delivery = host.mailbox[index]
        self._moved = delivery[0].id, host.mailbox[index - 1][0].id
        del host.mailbox[index]
        host.mailbox.appendleft(delivery)
        host.retries.has_reordered = True
        return True

    def _release_by_queue(self, host: AgentHost) -> None:
        """Let messages try again if those behind them show that they need not wait."""
        known = self._valid_search(host)
        arrived = (message for message, _ in islice(host.mailbox, known.length if known else 0, None))
        released: list[bytes] = []
        if not host.state.cells:
            resent = {token for message in arrived for token in self.effects_of(message.turn_id)} - self._resent
            self._resent |= resent
            if resent and self._binding <= self._resent:
                released = list(self._set_aside)
        elif self._unplaced and self._order is self._recorded:
            # The record lacks the oldest turns. But each sender's messages keep their order.
            recorded = (message for message in arrived if self._is_recorded_before(message.turn_id))
            self._early_senders.update(message.source for message in recorded)
            early = (message for message, sender in self._unplaced.items() if sender in self._early_senders)
            released = [message for message in early if not self._is_recorded_before(message)]
        for message_id in released:
            self._set_aside.pop(message_id, None)
            self._unplaced.pop(message_id, None)
            self.waits_since = self._search = None

    def _valid_search(self, host: AgentHost) -> _Search | None:
        """Return the last search, if the mailbox has only grown since."""
        known = self._search
        if known is None or known.length > len(host.mailbox):
            return None
        return known if host.mailbox[known.length - 1][0] is known.last else None

    def review(self, host: AgentHost | None, now: int) -> bool:
        """Apply the time limits, and return whether one has passed. A sleeper has no `host`."""
        if self._orphans and self.waits_since is None:
            self.waits_since = now
        if not self.is_overdue(now) or self._reviewed_wait == self.waits_since:
            return False
        self._reviewed_wait = self.waits_since
        self._has_waited = True
        self._search = None
        self._set_aside.clear()
        self._overdue |= self._orphans
        if host is not None and (due := self._due(host)):
            if awaited := self._by_turn.get(due, set()) & self._binding:
                self._overdue |= awaited
            elif not self.binds or all(name_of(host, message) != due for message, _ in host.mailbox):
                self._order = TurnOrder()
                self._may_lack_turn = True
        if host is not None and self._backings.skip_missing(host.id, [message for message, _ in host.unhandled()]):
            self.waits_since = None
        return True

    def is_early_undo(self, host: AgentHost, message: Envelope) -> bool:
        """Whether this is an undo command that has come after the due turn."""
        is_command = message.type.startswith(UNDO_PREFIX) and message.source == OUTSIDE
        return is_command and self._order.came_after(name_of(host, message), self._due(host))

    def _waits(self, host: AgentHost, message: Envelope) -> bool:
        due = self._due(host)
        name = name_of(host, message)
        if name == due or (host.journals and mark_of(host, message) is not None):
            return False
        if self.is_early_undo(host, message):
            return True
        # The order of a backer may lack its last requests, since only a later entry copies them.
        has_place = due and (self.binds or self._order.was_idle_before(name, due))
        if not has_place and message.id not in self._accepted and self._backings.is_early(message):
            return True
        # A recorded turn must not even begin. On another state it could be rejected, or act beyond its own records.
        return (bool(due) and name in self._order) or message.id in self._set_aside

    def _find_runnable(self, host: AgentHost, is_paused: Callable[[Envelope], bool] | None) -> int | None:
        """Return the index of a message that is next and may run, or else of the first one that may."""
        mailbox = host.mailbox
        start = 0
        holds: dict[str, _Hold] = {}
        has_due = False
        known = self._valid_search(host) if is_paused is None else None  # a pause may have ended since
        if known is not None:
            start, holds, has_due = known.length, known.holds, known.has_due
        self._search = None
        due = self._due(host)
        first = None
        for index, delivery in enumerate(islice(mailbox, start, None), start):
            message = delivery[0]
            sender = message.id.hex() if type(delivery) is Fired else message.source
            hold = holds.get(sender, _Hold.NONE)
            name = name_of(host, message) if due else message.turn_id[:NAME_BYTES]
            is_next = self._is_next(name, due)
            strongest = _Hold.INPUT if is_next else _Hold.NONE if self._is_new(message) else _Hold.NEW_WORK
            may_run = hold <= strongest and not self._waits(host, message)
            if may_run and not (is_paused is not None and is_paused(message)):
                if is_next or not due:
                    return index
                first = index if first is None else first
            has_due = has_due or name == due
            holds[sender] = max(hold, self._hold_of(message, due))
        if first is None:
            self._search = _Search(len(mailbox), mailbox[-1][0], holds, has_due)
        return first

    def _has_sender_reordered(self, host: AgentHost) -> bool:
        """Whether the due message is behind another from the same agent, which wants no new side effect."""
        due = self._due(host)
        if not due or self._search is None or not self._search.has_due:
            return False
        sender = next((message.source for message, _ in host.mailbox if message.turn_id.startswith(due)), OUTSIDE)
        first = next((message for message, _ in host.mailbox if message.source == sender), None)
        return sender != OUTSIDE and first is not None and first.id not in self._acting

    def _hold_of(self, message: Envelope, due: bytes) -> _Hold:
        if self._is_new(message):
            return _Hold.NEW_WORK
        if message.id in self._unplaced:
            return _Hold.ALL
        # A restore may follow a bug fix. Input at which the old code has failed must then not end up behind later
        # input, and must not spend the money of that either. Only an operator can choose.
        may_be_repaired = self._was_restored and self._order.was_idle_before(message.turn_id, due)
        return _Hold.INPUT if message.source == OUTSIDE and not may_be_repaired else _Hold.ALL

    def _is_next(self, name: bytes, due: bytes) -> bool:
        """Whether the replay has come to a turn, as far as that is known."""
        if not due:
            return name in self._by_turn
        return name == due or self._order.was_idle_before(name, due)

    def awaited_timers(self, host: AgentHost) -> list[timers.Pending]:
        """Return the timers that have fired before. The rollback has only given them their remaining time again."""
        if due := self._due(host):
            return [timer for timer in host.timers if name_of(host, timer[2]) == due]
        return [timer for timer in host.timers if timer[2].id[:NAME_BYTES] in self._by_turn]

    # --- during a turn ------------------------------------------------------------------------------------------------

    def stops_new_effect(self, turn: Turn) -> bool:
        """Whether a turn must be set aside before its first side effect."""
        if self._backings.binds(turn.context.self_id) and self._is_out_of_order(turn):
            self._acting.add(turn.envelope.id)
            return True
        if self._has_all_messages():
            return False
        # It need not have used the state yet: once it has acted, nothing can set it aside.
        waits_briefly = bool(self._by_turn) and not self._has_waited and half_done.has_used_state(turn)
        stops = ((self.binds or waits_briefly) and self._is_out_of_order(turn)) or self._follows_open_effect(turn)
        if stops:
            self._acting.add(turn.envelope.id)
        return stops

    def _follows_open_effect(self, turn: Turn) -> bool:
        """Whether an undone turn runs ahead of a binding side effect that had come before it."""
        host = turn.context.host
        message = turn.envelope
        name = message.turn_id[:NAME_BYTES]
        if name not in self._ranks or name == self._due(host) or message.commits or turn.context.cancelled:
            return False
        if message.id in self._accepted:
            return False
        oldest = self._oldest_binding()
        is_earlier = oldest is not None and self._ranks[oldest.turn_id[:NAME_BYTES]] < self._ranks[name]
        return is_earlier and applies_to(host, message)

    def stops_commit(self, turn: Turn, *, handler_continues: bool) -> bool:
        """Whether a turn must be set aside before its commit."""
        if self._waits_for_backings(turn) and (handler_continues or half_done.has_used_state(turn)):
            return True
        host = turn.context.host
        keeps_order = self.binds or (self._due(host) and not self._sends_again(turn))
        if not keeps_order or self._has_all_messages() or not self._is_out_of_order(turn):
            return False
        if turn.context.timers and self.awaited_timers(host):
            return True  # it may cancel one of them
        if self._is_new(turn.envelope):
            return handler_continues or half_done.has_used_state(turn)
        if not (host.state.touched or handler_continues):
            return False  # it has the same result as if it had come before the side effects
        if self._due(host) or self._overdue:
            return True
        is_seen = handler_continues or _tells_others(turn)
        if not is_seen or not host.state.cells or self._may_tell_others(turn):
            return False
        self._unplaced[turn.envelope.id] = turn.envelope.source
        return True

    def _waits_for_backings(self, turn: Turn) -> bool:
        """Whether the agent depends on side effects of others, to which this turn cannot lead."""
        agent = turn.context.self_id
        if not self._backings.binds(agent) or self._sends_again(turn):
            return False
        is_new = turn.envelope.is_newer_than(self._backings.incarnation)
        return (is_new or self._backings.binds_left_out(agent)) and self._is_out_of_order(turn)

    def _sends_again(self, turn: Turn) -> bool:
        return self._backings.awaits_any(message for message, _ in turn.context.sends)

    def _has_all_messages(self) -> bool:
        """Whether an agent without fields has received the messages of all its binding side effects again."""
        return bool(self._resent) and self._binding <= self._resent

    def _may_tell_others(self, turn: Turn) -> bool:
        """Whether a turn is known to have changed the state before any binding side effect, and to leave it enough."""
        message = turn.envelope
        if not self._is_recorded_before(message.turn_id):
            return message.source in self._early_senders
        # Before an operator's restore, the caller has had this reply. A message that has caused a payment must return.
        is_known = (self._was_restored and _only_replies_outside(turn)) or self._sends_again(turn)
        return is_known or not self._may_lack_turn

    def _is_recorded_before(self, turn_id: bytes) -> bool:
        oldest = self._oldest_binding()
        return oldest is not None and self._recorded.leads_to(turn_id, oldest.turn_id)

    def _oldest_binding(self) -> UndoneEffect | None:
        return next((effect for effect in self.effects.values() if effect.binds), None)

    def set_aside(self, host: AgentHost) -> None:
        """Put the message at the head back in its place, where it waits."""
        mailbox = host.mailbox
        message = mailbox[0][0]
        self._set_aside[message.id] = self._is_new(message)
        moved, predecessor = self._moved
        if moved == message.id and not host.retries.is_frozen(mailbox):
            index = next((index for index, (other, _) in enumerate(mailbox) if other.id == predecessor), 0)
            mailbox.insert(index, mailbox.popleft())

    def _is_out_of_order(self, turn: Turn) -> bool:
        """Whether a turn can wait, and has no part in the replay at this point."""
        host = turn.context.host
        message = turn.envelope
        must_stay_first = message.commits or host.retries.first_half_done(host.mailbox) or turn.context.cancelled
        if must_stay_first or message.id in self._accepted or not applies_to(host, message):
            return False
        name = message.turn_id[:NAME_BYTES]
        is_replayed = name_of(host, message) == self._due(host) or name in self._by_turn or name == self._calling
        return not (is_replayed or side_effects(host, message.turn_id))

    def is_due(self, host: AgentHost, turn_id: bytes) -> bool:
        """Whether a turn has the state that it had before the rollback."""
        return turn_id[:NAME_BYTES] == self._due(host)

    def is_head_due(self, host: AgentHost) -> bool:
        """Like `is_due`, for the message at the head of the mailbox."""
        return name_of(host, host.mailbox[0][0]) == self._due(host)

    def _due(self, host: AgentHost) -> bytes:
        if not self._backings.keeps_order(host.id):
            return self._order.due(host) if self._binding else b""
        due = self._order.due(host)
        # A request that was refused must get that answer again, or its caller would take another path.
        request = self._backings.next_request(host.id)[:NAME_BYTES]
        return request if due and self._order.was_idle_before(request, due) else due

    def _is_new(self, message: Envelope) -> bool:
        return message.is_newer_than(self._incarnation or self._backings.incarnation)

    # --- for operators ------------------------------------------------------------------------------------------------

    def missing(self, host: AgentHost | None) -> list[UndoneEffect]:
        """Return the side effects that no turn is about to reach, oldest first. A sleeper has no `host`."""
        pending = _pending_turns(host) if self.effects and host is not None else set()
        absent = [effect for effect in self.effects.values() if effect.turn_id[:NAME_BYTES] not in pending]
        if host is not None and self.blocks_next_message(host) and not any(effect.binds for effect in absent):
            # Their turns are queued behind a message that must wait.
            absent = [replace(effect, is_queued=True) for effect in self.effects.values()]
        absent = [replace(effect, binds=True) if self._is_backed(effect) else effect for effect in absent]
        if host is not None and self.blocks_next_message(host) and not self._may_only_wait_briefly(host):
            absent += [effect for effect in self._backings.effects_of(host.id) if effect.token not in self.effects]
        return absent

    def _may_only_wait_briefly(self, host: AgentHost) -> bool:
        return self._reviewed_wait != self.waits_since and not self._backings.binds_left_out(host.id)

    @property
    def is_backed(self) -> bool:
        """Whether other agents wait for one of the side effects."""
        return any(map(self._is_backed, self.effects.values()))

    def _is_backed(self, effect: UndoneEffect) -> bool:
        return effect.token in self._backings.by_token


def applies_to(host: AgentHost, message: Envelope) -> bool:
    """Whether these rules cover a message."""
    return half_done.is_ordinary(host, message) and not (half_done.may_be_overtaken(host) or host.must_succeed)


def _tells_others(turn: Turn) -> bool:
    """Whether a turn's commit sends a message, an output or a reply out of its agent."""
    return _sends_or_emits(turn) or turn.envelope.is_call


def _only_replies_outside(turn: Turn) -> bool:
    return turn.envelope.is_call and turn.envelope.source == OUTSIDE and not _sends_or_emits(turn)


def _sends_or_emits(turn: Turn) -> bool:
    context = turn.context
    return bool(context.outputs) or any(message.target != context.self_id for message, _ in context.sends)


def _pending_turns(host: AgentHost) -> set[bytes]:
    messages = (*(message for message, _ in host.unhandled()), *(timer[2] for timer in host.timers))
    return {message.turn_id[:NAME_BYTES] for message in messages}

"""Decides which call of a cycle is withdrawn, so that no call passes a turn that has acted. No I/O.

Two accounts each pay a bill, and then call the other. If one call passed the other's turn, it would see a balance that
lacks the payment. So only a turn whose call is its sole side effect gives way. It first takes
that call back, and has then done nothing at all.

Rules:
    1. These calls rank below all others (`Wait.insists`). So a cycle that includes an undo command is broken
       there, by the rule of `participant.agents.deadlocks.probes`.
    2. Otherwise the probe that has found the cycle goes round it backwards, as an *offer*. Each agent tells its caller
       whether the request has started, and the first turn that can withdraw its call does so.
    3. In the first lap, a turn is left out if its own message is the request that waits for it, as when a handler calls
       its caller. Nothing could pass it, so it only helps by using up its attempts.
    4. The callee removes the request if that has still not started, and answers with a rejection. So a withdrawal
       never cancels work. Until an answer comes, the caller cannot give the call up.
    5. That answer ends the attempt. The waiting request passes, and the next attempt makes the call under the same id.
    6. If the offer finds nobody, the cycle waits for a person.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.agents.endings import half_done
from participant.agents.endings.overtaken import is_managed
from participant.agents.failures.policies import ENDLESS
from participant.agents.mailbox.cancelling import mark_of
from participant.agents.steps.side_effects import Effects, side_effects
from protocol.calls import CALL, UNDO_PREFIX, decode_note

if TYPE_CHECKING:
    from participant.agents.deadlocks.probes import Probe, Wait
    from participant.agents.hosting.host import AgentHost
    from participant.agents.hosting.turn import Turn
    from protocol.epochs.journal import FinishedStep

LAPS: Final = 2


def applies_to(host: AgentHost) -> bool:
    """Whether these rules cover an agent's current turn. Undo commands handle `CallDeadlock` themselves."""
    return not (host.mailbox and host.mailbox[0][0].type.startswith(UNDO_PREFIX))


def calls_at(offer: Probe) -> tuple[Wait, Wait]:
    """Return the call that an offer has reached, and the call that waits for the same turn."""
    index = offer.stops_left % len(offer.path)
    return offer.path[index], offer.path[index - 1]


def open_entry(host: AgentHost, call: Wait) -> FinishedStep | None:
    """Return the journal entry of a call, if the agent's current turn still needs its answer."""
    journal = host.journals.get(host.mailbox[0][0].turn_id, {}) if host.mailbox else {}
    entry = journal.get((CALL, call.name, 0, call.request))
    if entry is None:
        return None
    note = decode_note(entry.result)
    return entry if note.answer is None and not note.error else None


def takes_offer(host: AgentHost, offer: Probe) -> bool:
    """Whether the agent's current turn withdraws its call. Ask only if `half_done.knows_effects`."""
    call, waiting = calls_at(offer)
    message = host.mailbox[0][0]
    is_first_lap = offer.stops_left >= len(offer.path)
    if offer.has_started or (is_first_lap and waiting.request == message.id):
        return False
    is_cancelled = mark_of(host, message) is not None
    if is_cancelled or is_managed(host, message) or not half_done.may_be_passed(host):
        return False
    return _effects(host).keys() <= {(CALL, call.name, 0, call.request)}


def note_withdrawn(turn: Turn) -> None:
    """Prepare the end of an attempt whose call is withdrawn."""
    turn.has_withdrawn = True
    if turn.context.host.retries.passing != turn.envelope.id:
        # Another turn gets on, so nothing has failed. A callee with a long queue may need this many times.
        turn.policy = ENDLESS
        turn.restart_count()


def give_way(host: AgentHost) -> bool:
    """Between two attempts, move the waiting request ahead of a turn that has done nothing now. Return if it has."""
    is_between_attempts = host.turn is None and bool(host.wait_until and host.mailbox)
    if not (is_between_attempts and half_done.knows_effects(host)) or _effects(host):
        return False
    request = host.retries.passing
    host.retries.passing = b""
    return half_done.let_pass(host, request)


def _effects(host: AgentHost) -> Effects:
    return side_effects(host, host.mailbox[0][0].turn_id)

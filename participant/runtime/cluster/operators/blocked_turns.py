"""Lists one participant's blocked turns, and applies an operator's two exits (`participant.agents.endings.blocked`).

Nothing awaits between the check of a preview and its decision, so a decision never applies to anything else. An end is
then logged like a cancellation, so that a rollback or a restore cannot bring the turn back.

No turn is ended during an attempt of a side effect, whose outcome would be missing from the list of what stands.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
from collections import defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec
from blake3 import blake3

from participant.agents.calls.errors import Rejected
from participant.agents.calls.journal import record_call
from participant.agents.endings import blocked
from participant.agents.failures.policies import with_note
from participant.agents.mailbox.cancelling import forget_early_mark
from participant.agents.replay import acceptance
from participant.agents.rollbacks.undone_effects import UndoneEffect, are_queued, describe_block
from participant.agents.steps.side_effects import describe_effects
from participant.effects.entries import Entry, plain_name
from protocol.control.alerts import one_line
from protocol.control.blocked_turns import WHY_CHARS_MAX, BlockedTurn, Cause
from protocol.control.operator_requests import Cursor, DecideTurns, ListTurns, cursor_of, page_of
from protocol.errors import Refused, SnapshotError
from protocol.history.records import RETRIED
from protocol.limits import DECISION_SECONDS
from protocol.system.uptime import read_clocks

if TYPE_CHECKING:
    from collections.abc import Iterable

    from participant.agents.hosting.host import AgentHost
    from participant.runtime.api.ingress.input_gate import InputGate
    from participant.runtime.cluster.operators.failures import Failures
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler
    from participant.runtime.execution.steps.runner import StepRunner
    from protocol.envelope import Envelope

log = logging.getLogger("cleancut.participant")

_ATTEMPT_SECONDS: Final = 2.0
"""How long an end waits for a running attempt. With `DECISION_SECONDS`, it is below the coordinators' timeout."""
_PAUSE_MINUTES: Final = 10
"""The pause after a longer attempt. Otherwise an operator could end the turn only in a lucky moment."""


class BlockedTurns:
    """Answers one request. `steps` is None if there is no effect ledger."""

    def __init__(self, failures: Failures, scheduler: TurnScheduler, steps: StepRunner | None, gate: InputGate) -> None:
        self._gate = gate
        self._failures = failures
        self._scheduler = scheduler
        self._steps = steps
        self._cycles: dict[str, str] = {}
        self._compensations = {} if steps is None else steps.failing_compensations()
        self._entries: defaultdict[bytes, list[Entry]] = defaultdict(list)
        """The effect ledger's entries of open turns, by turn."""

    async def answer(self, request: ListTurns | DecideTurns) -> dict[str, Any]:
        """Carry out a request. Raises `Refused` if the agents are not running."""
        self._failures.require_running()
        # One agent reports each cycle, so ending all deadlocked turns ends no more of them than it takes.
        self._cycles = {alert.agent: alert.detail for alert in self._scheduler.calls.deadlocks.withdrawals.alerts()}
        return await (self._list(request) if isinstance(request, ListTurns) else self._decide(request))

    # --- looking ------------------------------------------------------------------------------------------------------

    async def _list(self, query: ListTurns) -> dict[str, Any]:
        before = cursor_of(query.before)
        hosts = self._hosts([query.agent]) if query.agent else self._scheduler.needing_attention()
        agents: dict[str, None] = {host.id: None for host in hosts if self._matches(host, query)}
        agents |= dict.fromkeys(self._waiting_for_undone(query))
        wanted = [agent for agent in agents if before is None or _cursor(agent) < before]
        first = heapq.nlargest(query.limit + 1, wanted, key=_cursor)
        await self._load_ledger(self._hosts(first))
        turns = filter(None, map(self._describe, first))
        rows = ({**msgspec.to_builtins(turn), "cursor": str(_cursor(turn.agent))} for turn in turns)
        page = page_of(rows, query.limit)
        return {"turns": page.rows, "more": page.more}

    def _hosts(self, agents: Iterable[str]) -> list[AgentHost]:
        scheduled = self._scheduler.queue.agents
        return [scheduled[agent].host for agent in agents if agent in scheduled]

    def _host(self, agent: str) -> AgentHost | None:
        return next(iter(self._hosts([agent])), None)

    def _matches(self, host: AgentHost, query: ListTurns) -> bool:
        if query.kind and not host.id.startswith(f"{query.kind}/"):
            return False
        found = self._cause_of(host)
        if found is None or (query.causes and found[0] not in query.causes):
            return False
        _, has_failed_for_long = self._compensations.get(host.id, ("", False))
        return found[0] != "waiting" or has_failed_for_long or bool(query.agent)

    def _cause_of(self, host: AgentHost) -> tuple[Cause, str] | None:
        found = blocked.cause_of(host, self._cycles.get(host.id, ""))
        if host.id in self._compensations and host.turn is not None and (found is None or found[0] == "waiting"):
            # The error would change the preview's id with each attempt.
            step, _ = self._compensations[host.id]
            return "waiting", f"its saga cannot finish, because the compensation {step} keeps failing"
        is_working = host.turn is not None and not self._scheduler.only_waits(host)
        return None if found is not None and found[0] == "waiting" and is_working else found

    def _waiting_for_undone(self, query: ListTurns) -> list[str]:
        """Such an agent is listed before a message waits, and while it sleeps, so that one decision releases all."""
        if self._steps is None or (query.causes and "undone" not in query.causes):
            return []
        agents = (agent for agent in self._steps.undone.blocked_agents() if query.agent in {"", agent})
        return [agent for agent in agents if agent.startswith(query.kind and f"{query.kind}/") and self._undone(agent)]

    def _undone(self, agent: str) -> list[UndoneEffect]:
        """Return the undone side effects that block an agent, unless its first turn is blocked for another cause."""
        host = self._host(agent)
        if self._steps is None or (host is not None and self._cause_of(host) is not None):
            return []
        return self._steps.undone.blocking(agent, host)

    def _describe(self, agent: str) -> BlockedTurn | None:
        host = self._host(agent)
        if host is not None and (found := self._cause_of(host)) is not None:
            return blocked.describe_turn(host, *found, self._entries_of(host))
        if self._steps is None or not (effects := self._undone(agent)):
            return None
        return describe_block(agent, None if host is None else self._steps.undone.waiting_message(host), effects)

    def _entries_of(self, host: AgentHost) -> list[Entry]:
        return self._entries[host.mailbox[0][0].turn_id]

    async def _load_ledger(self, hosts: list[AgentHost]) -> None:
        """After a crash, only the effect ledger has a turn's steps."""
        if self._steps is None or not hosts:
            return
        for entry in await self._steps.search(lambda view: list(view.not_closed_before(None))):
            self._entries[entry.assignments[-1].message_id].append(entry)
        histories = self._steps.histories
        for host in hosts:
            while host.mailbox and histories.earlier(host, host.mailbox[0][0].turn_id) is None:
                await histories.wait_earlier(host, host.mailbox[0][0].turn_id)

    # --- deciding -----------------------------------------------------------------------------------------------------

    async def _decide(self, decision: DecideTurns) -> dict[str, Any]:
        if decision.action == "end" and self._steps is not None:
            await self._wait_for_attempts(self._steps, self._hosts(decision.turns))
        await self._load_ledger(self._hosts(decision.turns))
        if decision.action == "end" and (steps := self._steps) is not None:
            # Concurrent writes share a sync.
            await asyncio.gather(*(self._prepare_end(steps, host, decision) for host in self._hosts(decision.turns)))
        decided: list[str] = []
        skipped: dict[str, str] = {}
        apply = self._accept if decision.action == "accept" else self._end
        why = one_line(decision.why, WHY_CHARS_MAX)
        written_off: dict[str, list[UndoneEffect]] = {}
        messages: list[tuple[AgentHost, Envelope]] = []
        for agent, preview in decision.turns.items():
            turn = self._describe(agent)
            host = self._host(agent)
            if host is None and turn is None:
                continue  # another participant may have it
            try:
                self._failures.require_decidable(agent)
                if decision.action == "end" and host is not None and turn is not None:
                    self._require_no_attempt(host)
                turn = _require_unchanged(turn, preview)
                if decision.action == "accept" and turn.cause == "undone":
                    written_off[agent] = self._undone(agent)
                else:
                    host = _require_message(host, turn)
                    message = host.mailbox[0][0]
                    apply(host, decision.by, why)
                    messages.append((host, message))
            except Refused as refusal:
                skipped[agent] = str(refusal)
            else:
                decided.append(agent)
        await asyncio.gather(*(self._write_off(*item, decision.by, why) for item in written_off.items()))
        closing = None if self._steps is None else self._steps.closer.closing_ended
        if decision.action == "end":
            await asyncio.gather(*(self._log_end(host, message, decision.by) for host, message in messages))
        is_durable = len(decided) == len(written_off) or await self._failures.durable(DECISION_SECONDS)
        if decided and closing is not None:
            await asyncio.wait([closing])
        return {"turns": decided, "skipped": skipped, "durable": is_durable}

    async def _wait_for_attempts(self, steps: StepRunner, hosts: list[AgentHost]) -> None:
        turns = [(host.id, host.mailbox[0][0].turn_id) for host in hosts if host.mailbox]
        if not (running := [turn for turn in turns if steps.gate.in_attempt(*turn)]):
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(_ATTEMPT_SECONDS):
                for turn in running:
                    await steps.gate.wait_for_attempts(*turn)
        self._compensations = steps.failing_compensations()

    def _require_no_attempt(self, host: AgentHost) -> None:
        if self._steps is None or not host.mailbox:
            return
        running = self._steps.gate.in_attempt(host.id, host.mailbox[0][0].turn_id)
        for step in running:
            step.least_pause_ns = _PAUSE_MINUTES * 60 * 1_000_000_000
        if running:
            raise Refused(
                "not-decided",
                f"an attempt of step {plain_name(running[0].call.name)} is running, and may still succeed. If it "
                f"fails, the next one waits for {_PAUSE_MINUTES} minutes. End the turn then",
            )

    async def _prepare_end(self, steps: StepRunner, host: AgentHost, decision: DecideTurns) -> None:
        turn = self._describe(host.id)
        if turn is not None and turn.type and turn.id == decision.turns[host.id]:
            await steps.closer.prepare_end(host)

    async def _write_off(self, agent: str, effects: list[UndoneEffect], by: str, why: str) -> None:
        assert self._steps is not None, "it has undone steps"
        names = one_line(", ".join(effect.shown for effect in effects))
        reason = with_note(f"its undone side effects were written off{why and f' ({why})'}", f"They are {names}")
        host = self._host(agent)
        waiting = None if host is None else self._steps.undone.waiting_message(host)
        if are_queued(effects):
            reason = f"its queued messages may pass its undone side effects{why and f' ({why})'}"
        if host is not None and host.history is not None and waiting is not None:
            host.history.decided(host, waiting, RETRIED, by, reason)
        if host is not None and are_queued(effects):
            self._steps.undone.let_pass(host)
        else:
            await self._steps.undone.write_off(agent, effects)
        log.warning("agent %s continues: %s has decided that %s", agent, by, reason)

    async def _log_end(self, host: AgentHost, message: Envelope, by: str) -> None:
        try:
            await self._gate.log_end(host.id, (message.id, message.commits), by)
        except SnapshotError as error:  # the turn has ended all the same
            log.warning("agent %s: a restore would bring back the turn that was ended: %s", host.id, error)
        else:
            forget_early_mark(host, message)

    def _accept(self, host: AgentHost, by: str, why: str) -> None:
        version = blocked.edited_version(host)
        if not version:
            raise Refused("not-decided", "its turn is not held for an edit that could be accepted; it can be ended")
        found = blocked.cause_of(host, "")
        assert found is not None, "it has a version"
        cause, problem = found
        message = host.mailbox[0][0]
        varying = blocked.varying_request(host)
        subject = f"the difference in {varying}" if varying else "the new code"
        reason = with_note(f"{subject} was accepted{why and f' ({why})'}", f"It was {cause} because {problem}")
        entry = acceptance.new_entry(message.turn_id, version, read_clocks().wall, varying)
        record_call(host, entry)
        host.touch()
        self._scheduler.calls.environment.log_call(host.id, entry, [])
        if host.history is not None:
            host.history.decided(host, message, RETRIED, by, reason)
        log.warning("agent %s continues: %s has accepted %s", host.id, by, subject)
        host.version_hold = None
        self._scheduler.resume(host.id)
        self._scheduler.reschedule(host.id)

    def _end(self, host: AgentHost, by: str, why: str) -> None:
        if problem := blocked.why_unendable(host):
            raise Refused("not-decided", problem)
        effects = blocked.effects_of(host, self._entries_of(host))
        reason = with_note(
            f"an operator has ended the turn of {host.id} without its cleanup{why and f' ({why})'}",
            f"It had {describe_effects(effects)}" if effects else "It had no side effects",
        )
        may_have_changed_agent = host.stopped or host.turn is not None
        self._scheduler.abandon(host)
        if may_have_changed_agent:
            self._failures.restore_captured(host)
        self._scheduler.end_turn(host, Rejected(reason), by)
        log.warning("%s", reason)
        if host.stopped:
            self._failures.start_again(host, "the turn that stopped it was ended")


def _require_unchanged(turn: BlockedTurn | None, preview: str) -> BlockedTurn:
    if turn is None:
        raise Refused("not-decided", "it has no blocked turn any more")
    if turn.id != preview:
        raise Refused("not-decided", "its turn or its code has changed since the preview; look at it again")
    return turn


def _require_message(host: AgentHost | None, turn: BlockedTurn) -> AgentHost:
    if host is None or not turn.type:
        raise Refused("not-decided", "no message waits yet, so there is no turn to end; it can be accepted")
    return host


def _cursor(agent: str) -> Cursor:
    return Cursor(0, blake3(agent.encode()).hexdigest(length=16))

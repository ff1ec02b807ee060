"""Open questions whose turns were interrupted, and have not reached them again.

A question that was asked after the last cut is only in the effect ledger. It is still open, so lists must include it.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from participant.effects.entries import Entry, Kind, State

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable

    from participant.agents.hosting.host import AgentHost

REPLAY_SECONDS: Final = 2.0
"""Most replays take milliseconds. A slow one must not hold up the start of a program, or an answer."""


def pending_inputs(hosts: Iterable[AgentHost], questions: Collection[Entry]) -> dict[str, str]:
    """Map question id to the input's idempotency key, for open questions whose messages are still unhandled."""
    places = {entry.token: entry.assignments[-1] for entry in questions if entry.state is State.CLAIMED}
    if not places:
        return {}
    agents = {place.agent for place in places.values()}
    # The copies let another thread call this.
    asking = (host for host in tuple(hosts) if host.id in agents)
    inputs = {message.turn_id: message.token for host in asking for message, _ in tuple(host.unhandled())}
    return {token: inputs[place.message_id] for token, place in places.items() if place.message_id in inputs}


class InterruptedQuestions:
    """Caches interrupted questions for `Participant.questions`, which cannot wait for the effect ledger."""

    def __init__(self, hosts: Iterable[AgentHost]) -> None:
        self._hosts = hosts
        self._entries: dict[str, Entry] = {}
        self._changed = asyncio.Event()

    def learn(self, entries: Iterable[Entry], is_here: Callable[[str], bool]) -> None:
        """Add the open questions among the entries that were read after a restart, rollback or handover."""
        known = {entry.token: entry for entry, _ in self.pending()}
        for entry in entries:
            if entry.kind is Kind.QUESTION and entry.closed_after < 0 and is_here(entry.assignments[-1].agent):
                known[entry.token] = entry
        listed = {token for host in self._hosts for token in host.questions} if known else set()
        self._entries = {token: entry for token, entry in known.items() if not entry.ended and token not in listed}

    def agents(self) -> dict[str, str]:
        """Question token -> agent, including the questions whose messages have not been delivered again yet."""
        return {token: entry.assignments[-1].agent for token, entry in dict(self._entries).items()}

    def agent_of(self, token: str) -> str:
        """Return the agent of one of these questions, or ""."""
        entry = self._entries.get(token)
        return "" if entry is None else entry.assignments[-1].agent

    def discard(self, token: str) -> None:
        """Drop a question that was asked again, answered or withdrawn."""
        if self._entries.pop(token, None) is not None:
            self._changed.set()

    def pending(self) -> list[tuple[Entry, str]]:
        """The questions whose turns will run here, each with its input's idempotency key."""
        entries = dict(self._entries)
        return [(entries[token], origin) for token, origin in pending_inputs(self._hosts, entries.values()).items()]

    async def wait_asked(self, tokens: set[str]) -> None:
        """Wait briefly for the turns to ask again.

        Only they know a question's answer type, deadline and current text.
        """
        if self._entries.keys().isdisjoint(tokens):
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(REPLAY_SECONDS):
                while not self._entries.keys().isdisjoint(tokens):
                    self._changed.clear()
                    await self._changed.wait()

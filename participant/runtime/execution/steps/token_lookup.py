"""Finds the token (ledger id) of a step or question, so that a rollback does not repeat it.

A token normally derives from the step's position: its message, name and ordinal. A rollback undoes turns, but their
steps stay in the effect ledger as *undone* steps. If the same step then appears at another position, it takes over the
undone step's token, and the ledger records the new position (a `Place`).

Restoring an old epoch can undo more steps than fit in memory. `UndoneReader` then reads them from the ledger's archive
on demand.

An entry is *loose* if its turn has not committed, or if it was reassigned to another position.
"""

from __future__ import annotations

import asyncio
import functools
from contextlib import closing
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Final

from participant.agents.replay.history import identity_in, objects_in, owner_in
from participant.agents.replay.late_answers import is_late
from participant.agents.steps.failed_steps import round_of
from participant.agents.steps.other_turns import canonical_digest, is_same_effect
from participant.agents.steps.owners import is_another
from participant.agents.steps.side_effects import has_acted
from participant.effects.entries import Entry, Place, State, next_token
from participant.effects.undone import StepRequest, UndoneEffects
from protocol.errors import SnapshotError

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Iterator

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.agents.steps.rules import Call
    from participant.effects.recovery_history import RecoveryHistory
    from participant.runtime.execution.steps.ledger_client import LedgerClient
    from participant.runtime.persistence.ledgers.view import LedgerView
    from protocol.outputs.output import FencingToken
    from protocol.shards import Shards

_WRITE_BATCH: Final = 128


@dataclass(eq=False)
class PendingLoad:
    """Agents whose undone steps are about to be read."""

    hosts: dict[AgentHost, UndoneEffects]
    shards: Shards
    """Shards whose on-demand agents may be created or woken while the read is in progress."""


class TokenLookup:
    """Finds tokens for the agents of one participant.

    Args:
        ledger: The effect ledger.
        hosts: A live view of the resident agents.
    """

    def __init__(self, ledger: LedgerClient, hosts: Iterable[AgentHost]) -> None:
        self._ledger = ledger
        self._hosts = hosts
        self._expected: list[PendingLoad] = []
        self._absent: dict[str, UndoneEffects] = {}
        """Undone steps of on-demand agents that are not in memory."""
        self._partial: RecoveryHistory | None = None
        """Set if the archive has more undone steps than were read."""
        self.loading: asyncio.Task[None] | None = None
        """The task that reads which steps the last rollback has undone."""
        self._unrecorded: dict[str, tuple[Place, ...]] = {}
        """Token -> new positions of a reused step, until the ledger has recorded them."""
        self.released: set[tuple[bytes, str]] = set()
        """Message id and token of undone steps that never took effect. They do not count as records for replay."""

    def rolled_back(self, shards: Shards) -> PendingLoad:
        """Reset after a rollback. Run `load` next, in the task `loading`."""
        self._unrecorded.clear()
        self.released.clear()
        self._absent = {}
        self._expected = []
        self._partial = None
        return self.expect(self._hosts, shards)

    def expect(self, hosts: Iterable[AgentHost], shards: Shards) -> PendingLoad:
        """Like `rolled_back`, but only for these agents."""
        undone = {host: UndoneEffects() for host in hosts}
        for host, effects in undone.items():
            host.undone_effects = effects
        self._absent = {agent: absent for agent, absent in self._absent.items() if agent not in shards}
        self._expected.append(PendingLoad(undone, shards))
        return self._expected[-1]

    async def leftovers(self, waiting: Callable[[str], Container[bytes]]) -> set[str]:
        """Return the ids of loaded entries that tie no agent to this ledger. `waiting` gives an agent's open turns."""
        agents = await self._undone_by_agent()
        ids = {token for agent, undone in agents.items() for token in undone.leftovers(waiting(agent), has_acted)}
        # Once an entry is pruned, the next process here would not know of its reassignment either.
        for token in sorted(token for undone in agents.values() for token in undone.contested()):
            if await self._ledger.ask(functools.partial(self._ledger.backend.entry, token)) is None:
                ids.add(token)
        return ids

    async def agents_with_undone(self, ignored: Container[str] = ()) -> set[str]:
        """Return the agents that may reach undone steps again, apart from those with the `ignored` ids."""
        return {agent for agent, undone in (await self._undone_by_agent()).items() if undone.needs_ledger(ignored)}

    async def _undone_by_agent(self) -> dict[str, UndoneEffects]:
        if self.loading is not None:
            await asyncio.shield(self.loading)
        return self._absent | {host.id: host.undone_effects for host in self._hosts if host.undone_effects is not None}

    def loaded_for(self, undone: PendingLoad) -> dict[str, UndoneEffects]:
        """Return by agent what `load` has filled."""
        absent = {agent: effects for agent, effects in self._absent.items() if agent in undone.shards}
        return absent | {str(host.id): effects for host, effects in undone.hosts.items()}

    def may_have_undone(self, agent: str) -> bool:
        """Whether a crash or rollback may have undone steps of an agent that is not in memory."""
        return agent in self._absent or self._partial is not None or bool(self._expected)

    def add_host(self, host: AgentHost) -> None:
        """Attach an on-demand agent's undone steps to its new host."""
        expected = next((pending for pending in reversed(self._expected) if host.id in pending.shards), None)
        if expected is None:
            host.undone_effects = self._absent.pop(host.id, None)
            if host.undone_effects is None and self._partial is not None:
                host.undone_effects = UndoneEffects()
                host.undone_effects.learn((), self._partial, partial=True)
        else:
            host.undone_effects = expected.hosts[host] = UndoneEffects()

    def remove_host(self, host: AgentHost) -> None:
        """Retain an agent's undone steps until it is in memory again."""
        for expected in self._expected:
            if expected.hosts.pop(host, None) is not None:
                return
        if host.undone_effects is not None and (host.undone_effects.unread or not host.undone_effects.empty):
            self._absent[host.id] = host.undone_effects

    async def load(self, history: RecoveryHistory, undone: PendingLoad) -> list[Entry]:
        """Load the undone steps and return all entries read. The ledger must already know of the rollback.

        Args:
            history: History of the current incarnation.
            undone: The result of `rolled_back`.
        """
        by_agent: dict[str, list[Entry]] = {}
        entries, partial = await self._ledger.ask(lambda: self._perhaps_undone(history, undone))
        lost = [(entry.token, places) for entry in entries if (places := history.lost(entry))]
        while len(lost) > _WRITE_BATCH:  # concurrent writes share a sync, since all turns wait for this
            await asyncio.gather(*(self._record_positions(*lost.pop()) for _ in range(_WRITE_BATCH)))
        for token, places in lost:
            await self._record_positions(token, places)
        for entry in entries:
            by_agent.setdefault(history.agent_of(entry), []).append(entry)
            if entry.state is State.RELEASED:
                self.released.add((entry.message_id, entry.token))
        if partial and undone in self._expected:
            self._partial = history
        for host, effects in undone.hosts.items():
            effects.learn(by_agent.pop(host.id, ()), history, partial=partial, running=host.journals)
            if effects.is_obsolete and host.undone_effects is effects:
                host.undone_effects = None
        if undone in self._expected:
            self._expected.remove(undone)
            for agent in filter(undone.shards.__contains__, by_agent):
                effects = UndoneEffects()
                effects.learn(by_agent[agent], history, partial=partial)
                if not effects.empty:
                    self._absent[agent] = effects
        return entries

    async def _perhaps_undone(self, history: RecoveryHistory, undone: PendingLoad) -> tuple[list[Entry], bool]:
        # The ledger may know that a turn has ended although the log does not have that turn.
        logged = bool(history.participant)
        backend = self._ledger.backend
        closed_from = history.base if history.session else None
        if (read := self._ledger.extras.perhaps_undone) is not None:
            resident = {host.id for host in undone.hosts}
            # Turns lost from the log may belong to agents that have left, and a renamed agent's steps have its old
            # name. After a rollback, any agent here may depend on a side effect of an agent elsewhere.
            all_agents = history.session or history.ancestry.named or history.ancestry.incarnation > 1
            agent_filter = None if all_agents else lambda agent: agent in resident or agent in undone.shards
            return await read(self._ledger.fence(), of=agent_filter, closed_from=closed_from), False
        if self._ledger.extras.archived_view() is None:
            return await (backend.entries(tuple(State)) if logged else backend.loose()), False
        entries, partial = await self._ledger.search(lambda view: view.perhaps_undone(closed_from))
        return [entry for entry in entries if logged or entry.loose], partial

    @property
    def partial(self) -> bool:
        """Whether some undone steps are only in the archive, so that `read_ended` must be called periodically."""
        return self._partial is not None

    async def read_ended(self) -> None:
        """Load the archived steps of finished turns, so that their message ids need not be retained."""
        for agent, undone in [*((host.id, host.undone_effects) for host in self._hosts), *self._absent.items()]:
            if undone is not None and undone.unread:
                await self._read(agent, undone, None)
                await asyncio.sleep(0)
        self._absent = {
            agent: effects for agent, effects in self._absent.items() if effects.unread or not effects.empty
        }

    def reader(self, agent: str) -> UndoneReader | None:
        """Return a reader of the archive, if that has more undone steps than were loaded."""
        if self._partial is None or (view := self._ledger.extras.archived_view()) is None:
            return None
        return UndoneReader(view, self._partial, agent, self._unrecorded)

    async def _read(self, agent: str, undone: UndoneEffects, wanted: StepRequest | None) -> None:
        async def read() -> None:
            if (reader := self.reader(agent)) is not None:
                reader.read_ended(undone)
                if wanted is not None:
                    reader.read_for(undone, wanted)

        await self._ledger.ask(read)

    def earlier(self, host: AgentHost, message: bytes) -> list[Entry] | None:
        """Return the entries of a turn's earlier runs, or None if they are not loaded yet."""
        if host.undone_effects is None:
            return []
        if self.loading is not None and not self.loading.done():
            return None
        try:
            self._read_turn(host, message)
        except SnapshotError:
            return None  # `wait_earlier` tries again, or ends the participant
        return host.undone_effects.of_turn(message)

    async def wait_earlier(self, host: AgentHost, message: bytes) -> None:
        """Wait until `earlier` has a result."""

        async def read() -> None:
            self._read_turn(host, message)

        await self._loaded(host)
        await self._ledger.ask(read)

    def _read_turn(self, host: AgentHost, message: bytes) -> None:
        undone = host.undone_effects
        if undone is not None and undone.partial and (reader := self.reader(host.id)) is not None:
            reader.read_turn(undone, message)

    async def token(self, host: AgentHost, context: Context, call: Call) -> tuple[str, str]:
        """Return a call's token, and the reason if it is unclear whether the call was made before (otherwise "")."""
        undone = None if host.undone_effects is None else await self._loaded(host)
        # What `on_restored` does, a login for instance, is new work after each restore. Only a key makes it the same.
        if undone is None or (host.restoring and not call.key):
            return call.position_id, ""
        identity = b"" if call.traits is None or call.matches_by_input else call.traits.identity
        is_new = context.run is None or call.position not in context.run.records.matcher.earlier
        if is_new and not call.key and (digest := canonical_digest(identity)):
            call.intent = undone.recorded_intent(
                call.name, call.intent, digest, lambda entry: canonical_digest(identity_in(entry.traits))
            )
        wanted = StepRequest(
            position_id=call.position_id,
            message_id=context.turn_id,
            kind=call.kind,
            name=call.name,
            key=call.key,
            intent=call.intent,
            arguments=call.arguments_digest,
            has_distinct_arguments=call.has_distinct_arguments,
            repeats_work=context.taken_in < self._ledger.fence().incarnation,
            accepts_other_arguments=call.diverged == "replay",
            is_retry=round_of(host.journals.get(context.turn_id, {}), call.position) > 0,
            is_other_function=lambda entry: is_another(owner_in(entry.traits), call.owner),
            objects=call.objects_digest,
            objects_of=lambda entry: objects_in(entry.traits),
            harmless=call.harmless,
            had_other_key=context.run is not None and context.run.records.matcher.had_other_key(call),
            corrected=lambda entry, same: is_same_effect(identity_in(entry.traits), identity, by_digests=same),
            is_late_answer=lambda entry: context.run is not None and is_late(context.run.history, entry.token),
            origin=context.origin,
        )
        if undone.partial:
            await self._read(host.id, undone, wanted)
        undone.mark_reached(wanted)
        has_candidates = undone.has_candidates(wanted)
        known = has_candidates and await self._is_known(call.position_id)
        if undone.partial and has_candidates:
            await self._read(host.id, undone, wanted)  # an identical concurrent step may have taken what was read
        match = undone.find(wanted, known=known)
        if match.entry is not None:
            self._unrecorded[match.token] = match.entry.placed(self._ledger.place(host.id, context, call))
        if match.token in self._unrecorded:
            # Record the new position before using the step, so that another crash finds the same match.
            await self._record_positions(match.token, self._unrecorded[match.token])
            self._unrecorded.pop(match.token, None)
        if undone.is_unclear(call.position_id):
            entry = await self._ledger.ask(lambda: self._ledger.backend.entry(match.token))
            if entry is None:
                # An earlier attempt may have been parked at another step before it could record this doubt.
                return match.token, undone.why_unclear(call.position_id)
            await self._apply_decision(undone, entry, self._ledger.place(host.id, context, call))
        return match.token, match.unclear

    async def _loaded(self, host: AgentHost) -> UndoneEffects | None:
        if self.loading is not None:
            # The caller may be cancelled, but the load must continue.
            await asyncio.shield(self.loading)
        return host.undone_effects

    async def _is_known(self, token: str) -> bool:
        entry = await self._ledger.ask(lambda: self._ledger.backend.entry(token))
        return entry is not None and entry.state is not State.RELEASED

    async def _apply_decision(self, undone: UndoneEffects, entry: Entry, place: Place) -> None:
        given = undone.decided(place.token, entry) if entry.ended else None
        if given is not None:
            await self._record_positions(given.token, given.placed(place))

    async def reclaim(self, host: AgentHost, turn_id: bytes, epoch: int) -> None:
        """Record that a turn has reached its undone entries again, because it is about to end without a run.

        Otherwise a later turn with an equal call would take such a result, and skip its own side effect.
        """
        undone = host.undone_effects
        if undone is not None:
            entries = list(filter(undone.is_unassigned, undone.left_by(turn_id)))
            await self.reclaim_entries(host, entries, epoch, self._ledger.fence())

    async def reclaim_entries(self, host: AgentHost, entries: Iterable[Entry], epoch: int, fence: FencingToken) -> None:
        """Like `reclaim`, for these entries. It stops at a rollback, since the turn may then run again."""
        for entry in entries:
            if self._ledger.fence().incarnation != fence.incarnation:
                return
            last = entry.assignments[-1]
            place = Place(
                last.token, host.id, last.message_id, epoch, fence.participant, fence.incarnation, fence.session
            )
            await self._record_positions(entry.token, entry.placed(place))

    async def _record_positions(self, token: str, places: tuple[Place, ...]) -> None:
        await self._ledger.ask(lambda: self._ledger.backend.place(token, places, self._ledger.fence()))


class UndoneReader:
    """Reads one agent's undone steps from the archive. Valid only until the next ``await``.

    Args:
        view: The ledger as it is now.
        history: The rollback history of this incarnation.
        agent: The agent's id.
        given: Tokens that were reassigned to a position that the ledger has not recorded yet.
    """

    def __init__(self, view: LedgerView, history: RecoveryHistory, agent: str, given: Container[str]) -> None:
        assert view.archive is not None, "there is more to read"
        self._view = view
        self._archive = view.archive
        self.history = history
        self._agent = agent
        self._given = given

    def read_ended(self, undone: UndoneEffects) -> None:
        """Load the unused steps of turns that have finished."""
        for message in list(undone.unread):
            undone.add_left_by(message, list(self._ours(self._archive.loose_at(message))))

    def read_turn(self, undone: UndoneEffects, message: bytes) -> None:
        """Load the steps of a turn's earlier runs."""
        if not undone.has_turn(message):
            undone.add_turn(message, list(self._ours(self._archive.loose_at(message))))

    def read_for(self, undone: UndoneEffects, wanted: StepRequest) -> None:
        """Load every candidate that `UndoneEffects.find` may choose for this call."""
        self.read_turn(undone, wanted.message_id)
        undone.add(self._ours(self._archive.loose_at(wanted.position_id)))
        token = wanted.position_id
        while (entry := self._view.get(token)) is not None:
            undone.add(self._ours([entry]))
            token = next_token(token)
        if not undone.may_match(wanted):
            return
        for name in self._names():
            with closing(self._archive.open_like(name, wanted)) as alike:
                undone.add(
                    islice((candidate for candidate in self._ours(alike) if undone.may_give(candidate, wanted)), 1)
                )

    def open_entries(self, undone: UndoneEffects) -> Iterator[Entry]:
        """Yield the agent's entries whose turns have not committed, roughly the oldest first."""
        seen = set()
        for name in self._names():
            with closing(self._archive.open_of(name)) as archived:
                for entry in self._ours(archived):
                    seen.add(entry.token)
                    yield entry
        yield from self._ours(entry for entry in undone.unassigned() if entry.token not in seen)

    def _names(self) -> Iterable[str]:
        renames = (name for rollback in self.history.ancestry.named for pair in rollback.renames for name in pair)
        return dict.fromkeys((self._agent, *renames))

    def _ours(self, archived: Iterable[Entry]) -> Iterator[Entry]:
        for row in archived:
            entry = self._view.recent.get(row.token, row)
            if entry.loose and entry.token not in self._given and self.history.agent_of(entry) == self._agent:
                yield entry

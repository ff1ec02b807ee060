"""Checks new code against each agent of an epoch: its state, queued messages, timers and open turns.

An open turn had started but not committed. `Rehearsal` replays it against its recorded steps.

A *sleeper* is an agent that was evicted from memory. It is *filed* once its record is in a *sleeper file*, a sorted
file in the store.
"""

from __future__ import annotations

import re
from collections import defaultdict, deque
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Final

import msgspec

from participant.agents.agent import Agent
from participant.agents.failures.policies import DeadLettered
from participant.agents.hosting.host import START_TYPE, AgentHost, decode_envelope
from participant.agents.hosting.placeholder import NO_STATE
from participant.agents.messaging.messages import RESERVED_PREFIX
from participant.agents.restoration import Restoration
from participant.agents.scheduling.class_schedules import is_replaced
from participant.agents.scheduling.timers import is_tick
from participant.effects.coverage import NONE, is_shared
from participant.effects.entries import Kind, plain_name
from participant.runtime.cluster.hosting.trial import try_state
from participant.runtime.workspaces.manager import WorkspaceManager
from participant.runtime.workspaces.site import WorkspaceEnvironment
from participant.snapshots.loading import read_agent
from participant.snapshots.sleepers import form_of, is_forgotten
from participant.state.fields import CutClock
from participant.testing.check.rehearsal import Rehearsal
from protocol.calls import UNDO_PREFIX
from protocol.envelope import MIGRATION_TYPE
from protocol.epochs.stored import StoredEpoch
from protocol.errors import describe
from protocol.offline.reader import EpochReader
from protocol.restore.ancestry import Ancestry, identity_of

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from participant.effects.entries import Entry
    from participant.runtime.shared.program import Program
    from participant.snapshots.loading import SavedAgent
    from participant.state.encoding.serializers import PickleAllowed
    from participant.testing.check.report import Report
    from participant.testing.recorded import Ledger
    from protocol.envelope import Envelope
    from protocol.epochs.manifest import AgentSnapshot, Manifest
    from protocol.ports import ObjectStore

_BATCH_SIZE: Final = 256
"""Number of agents whose turns are replayed concurrently."""


class EpochTrial:
    """The compatibility check of one epoch.

    Args:
        program: The code that is tried.
        store: Is only read.
        manifest: The epoch's manifest or outline.
        ledgers: The available effect ledgers by participant. The key "" is the shared ledger.
        allowed: The right to unpickle.
        report: Gets the findings.
    """

    def __init__(
        self,
        program: Program,
        store: ObjectStore,
        manifest: Manifest,
        ledgers: Mapping[str, Ledger],
        allowed: PickleAllowed | None,
        report: Report,
    ) -> None:
        self._program = program
        self._allowed = allowed
        self._report = report
        self._site = WorkspaceEnvironment(store)
        self._stored = StoredEpoch(store, manifest, sleepers=False)
        self._reader = EpochReader(store, manifest, samples=True)
        self._manifest = manifest
        self._classes = {kind: cls for cls in program.classes for kind in cls.__cleancut_kinds__}
        self._entries: defaultdict[str, list[Entry]] = defaultdict(list)
        self._available_ledgers = {NONE, *ledgers}
        newest = manifest.incarnation
        self._unread: set[str] = set()
        """Agents with waiting messages whose effect ledger is not available."""
        for entry in chain.from_iterable(ledger.after(manifest.epoch) for ledger in ledgers.values()):
            self._entries[entry.assignments[-1].agent].append(entry)
            newest = max(newest, entry.closed_in, entry.assignments[-1].incarnation)
        # The turns run as after a rollback to this epoch.
        self._ancestry = Ancestry(
            incarnation=newest + 1,
            through=((manifest.incarnation, manifest.epoch),),
            known_from=manifest.incarnation,
            identity=str(manifest.identity or ""),
        )
        self._turns: set[bytes] = set()
        """Ids of the turns that were tried."""
        self._readers: dict[type[Agent], AgentHost] = {}
        self._begun: set[object] = set()
        """State layouts (`form_of`) for which one agent has already run `on_restored`."""

    async def run(self, *, allow_unclaimed: bool, seconds: float, run_nodes: bool) -> None:
        """Try everything. `seconds` is the time for each turn. Raises `StoreError`."""
        hosts: list[AgentHost] = []
        for name, row in self._stored.rows.items():
            filed = (row.record() for row in self._stored.filed(name, "", records=True))
            for record in chain(self._stored.unfiled(name), filed):
                on_demand = record.id in (row.shards or ())
                kind = record.id.partition("/")[0]
                # The agent was deleted, and only its outputs remain.
                if is_forgotten(record):
                    continue
                if not (kind in self._program.hosted if on_demand else record.id in self._program.declared_classes):
                    hint = f"add it, keep kind={kind!r} on a renamed class, or see --allow-unclaimed"
                    if on_demand:
                        hint += f"; `cleancut agent forget --match '{kind}/*'` deletes a kind's agents"
                    self._report.add("warning" if allow_unclaimed else "problem", record.id, f"--app lacks it: {hint}")
                elif (host := self._try(record, name, on_demand=on_demand)) is not None:
                    hosts.append(host)
                if len(hosts) == _BATCH_SIZE:
                    await self._rehearse(hosts, seconds, run_nodes=run_nodes)
            for message in self._in_flight(name):
                self._try_message(message, "an in-flight message")
        await self._rehearse(hosts, seconds, run_nodes=run_nodes)

    def report_undone(self, epoch: int) -> None:
        """Report turns that a crash undid and that `run` could not check, because their message was undone too."""
        for agent, entries in self._entries.items():
            for entry in entries:
                position = entry.assignments[-1]
                if entry.kind is Kind.STEP and position.after >= epoch and position.message_id not in self._turns:
                    what = f"a turn that the crash has undone, with the step {plain_name(entry.name)}"
                    self._report.add("untried", agent, f"{what}: run the old code, then shut it down gracefully")

    def _in_flight(self, participant: str) -> Iterator[Envelope]:
        yield from self._reader.unrouted(participant)
        for channel in self._reader.incoming(participant):
            yield from self._reader.channel(channel.source, participant) if channel.chunks else ()

    def _try(self, record: AgentSnapshot, participant: str, *, on_demand: bool) -> AgentHost | None:
        """Try all that needs no turn. Returns the agent's host if it has turns to run."""
        report = self._report
        kind = record.id.partition("/")[0]
        if self._allowed is None and any(field.serializer == "cloudpickle" for field in record.fields):
            report.add("untried", record.id, "its state is pickled, and loading it runs code: see --allow-cloudpickle")
            return None
        saved = read_agent(record, self._reader.read)
        refused = report.refused
        report.tried["agents"] += 1
        if any(letter.steps or letter.message.commits for letter in saved.letters):
            report.with_dead_letters.add(record.id)
        mailbox = [decode_envelope(data) for data in saved.mailbox]
        readable = [self._try_message(message, "a waiting message") for message in mailbox]
        for _, data in saved.timers:
            self._try_message(decode_envelope(data), "a timer", "timers")
        migrates = False
        if record.state_version != NO_STATE:
            tried = try_state(self._program, record, saved, self._allowed)
            report.migrates(kind, tried.version, self._classes[kind].state_version)
            if tried.failed:
                report.failed(record.id, tried.why, refused)
                return None
            migrates = tried.outcome == "untried"
        # The effect ledgers that may have its steps. A local one is named "participant/id" or "participant@session".
        names = self._stored.without_sleepers(participant).ledger or participant, *record.ledgers
        if (
            mailbox
            and {"" if is_shared(name) else re.split("[/@]", name)[0] for name in names} - self._available_ledgers
        ):
            self._unread.add(record.id)
        open_turns = self._open_turns(record, saved, mailbox) if all(readable) else set()
        first = not on_demand or form_of(record) not in self._begun
        if not (open_turns or migrates or first):
            return None
        self._begun.add(form_of(record))
        try:
            host = self._program.make(record.id) if on_demand else self._declared(record.id)
            self._load(host, record, saved, participant, open_turns)
        except Exception as error:  # noqa: BLE001 - an agent's own restore() may raise anything
            report.failed(record.id, describe(error), refused)
            return None
        report.tried["turns"] += len(open_turns)
        self._turns.update(message.turn_id for message in mailbox if message.id in open_turns)
        return host

    def _try_message(self, message: Envelope, what: str, counter: str = "messages") -> bool:
        """Whether its target finds a handler for it, and can decode it. No handler runs."""
        cls = self._program.declared_classes.get(message.target) or self._classes.get(message.target.partition("/")[0])
        # Version 0 marks internal messages, such as the answers to calls.
        if not message.version or message.type.startswith((RESERVED_PREFIX, UNDO_PREFIX)):
            return True
        if cls is None:
            # Its target may not have existed with the old code either.
            self._report.add("warning", message.target, f"{what} finds no class in --app")
            return False
        if is_replaced(message, cls.__cleancut_schedules__):
            return True
        if cls not in self._readers:
            agent = Agent.__new__(cls)
            Agent.__init__(agent, message.target)
            self._readers[cls] = AgentHost(agent, self._program.registry, CutClock())
            self._readers[cls].files = None  # it only decodes messages
        host = self._readers[cls]
        host.id = message.target
        host.mailbox = deque([(msgspec.structs.replace(message, timer=None), b"")])
        self._report.tried[counter] += 1
        turn = host.begin_turn(0)
        if isinstance(turn, DeadLettered):
            self._report.add("problem", message.target, f"{what} would become a dead letter: {turn.reason}")
            return False
        turn.abandon()
        return True

    def _open_turns(self, record: AgentSnapshot, saved: SavedAgent, mailbox: list[Envelope]) -> set[bytes]:
        """Return message ids up to the last one with recorded work.

        Of the turns after the cut, only the first started from this state, so only it can be replayed.
        """
        entries = [entry.assignments[-1] for entry in self._entries.get(record.id, ())]
        begun = {item.message_id for item in saved.journal} | {item.message_id for item in saved.questions}
        begun.update(position.message_id for position in entries if position.after < self._manifest.epoch)
        messages = [
            message
            for message in mailbox
            if message.version and not message.type.startswith((RESERVED_PREFIX, UNDO_PREFIX))
        ]
        count = max(
            (n for n, message in enumerate(messages, 1) if message.turn_id in begun or message.commits), default=0
        )
        may_run = record.running or record.id in self._unread
        if messages and (may_run or any(position.message_id == messages[0].turn_id for position in entries)):
            count = count or 1
        return {message.id for message in messages[:count]}

    def _declared(self, agent: str) -> AgentHost:
        return next(host for host in self._program.roster.declared if host.id == agent)

    def _load(
        self, host: AgentHost, record: AgentSnapshot, saved: SavedAgent, participant: str, open_turns: set[bytes]
    ) -> None:
        def is_kept(message: Envelope) -> bool:
            return message.id in open_turns or not message.version or message.type in {MIGRATION_TYPE, START_TYPE}

        host.set_lineage(record.was or record.id)
        host.unreachable_ledgers = {}
        host.load(
            saved.fields,
            state_version=record.state_version,
            mailbox=[data for data in saved.mailbox if is_kept(decode_envelope(data))],
            timers=[*saved.timers, *((0, data) for data in saved.mailbox if is_tick(decode_envelope(data)))],
            journal=saved.journal,
            questions=saved.questions,
            past=record.past,
            files=record.files,
            allowed=self._allowed,
        )
        if host.files is not None:
            WorkspaceManager(self._site, host.files)
        describe_restore = partial(Restoration, epoch=self._manifest.epoch, incarnation=self._ancestry.incarnation)
        restoration = describe_restore(
            host=participant, running=record.running, waiting=record.mailbox_count, timers=record.timers_count
        )
        host.finish_restore(identity_of(self._ancestry, self._manifest.cluster), restoration, ())
        # Schedule warnings are already logged. Remove the timers so that none fires during the replay.
        host.timers = []
        host.timer_keys = None

    async def _rehearse(self, hosts: list[AgentHost], seconds: float, *, run_nodes: bool) -> None:
        """Replay the agents' open turns, release their workspaces, and clear `hosts`."""
        entries = [entry for host in hosts for entry in self._entries.get(host.id, ())]
        rehearsal = Rehearsal(
            list(hosts), entries, self._unread, self._manifest, self._ancestry, self._report, run_nodes=run_nodes
        )
        await rehearsal.run(seconds)
        for files in filter(None, (host.files for host in hosts)):
            files.manager.release()
        hosts.clear()

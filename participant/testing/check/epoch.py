"""Tries a program on each agent of an epoch: its state, its messages and timers, and its open turns."""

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
from participant.effects.entries import Kind, plain_name
from participant.effects.reach import NONE, is_shared
from participant.runtime.cluster.hosting.trial import try_state
from participant.runtime.workspaces.manager import WorkspaceManager
from participant.runtime.workspaces.site import Site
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

_TOGETHER: Final = 256
"""So many agents run their turns side by side."""


class EpochTrial:
    """See the module.

    Args:
        program: The code that is tried.
        store: Is only read.
        manifest: Of the epoch, or its outline.
        ledgers: The effect ledgers at hand, by participant; "": the one that all share.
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
        self._program, self._allowed, self._report = program, allowed, report
        self._site = Site(store)
        self._stored = StoredEpoch(store, manifest, sleepers=False)
        self._reader = EpochReader(store, manifest, samples=True)
        self._manifest = manifest
        self._classes = {kind: cls for cls in program.classes for kind in cls.__cleancut_kinds__}
        self._entries: defaultdict[str, list[Entry]] = defaultdict(list)
        self._at_hand, newest = {NONE, *ledgers}, manifest.incarnation
        self._unread: set[str] = set()
        """Agents with waiting messages whose effect ledger is not at hand."""
        for entry in chain.from_iterable(ledger.after(manifest.epoch) for ledger in ledgers.values()):
            self._entries[entry.had_by[-1].agent].append(entry)
            newest = max(newest, entry.closed_in, entry.had_by[-1].incarnation)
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
        """Forms of which one agent has run its `on_restored`."""

    async def run(self, *, allow_unclaimed: bool, seconds: float) -> None:
        """Try everything. `seconds` is the time for each turn. Raises `StoreError`."""
        hosts: list[AgentHost] = []
        for name, row in self._stored.rows.items():
            filed = (each.record() for each in self._stored.filed(name, "", records=True))
            for record in chain(self._stored.unfiled(name), filed):
                on_demand, kind = record.id in (row.shards or ()), record.id.partition("/")[0]
                if is_forgotten(record):
                    continue
                if not (kind in self._program.hosted if on_demand else record.id in self._program.declared_classes):
                    way = "add it, give a renamed class renamed_from=, or see --allow-unclaimed"
                    self._report.add("warning" if allow_unclaimed else "problem", record.id, f"--app lacks it: {way}")
                elif (host := self._try(record, name, on_demand=on_demand)) is not None:
                    hosts.append(host)
                if len(hosts) == _TOGETHER:
                    await self._rehearse(hosts, seconds)
            for message in self._on_their_way(name):
                self._try_message(message, "a message on its way")
        await self._rehearse(hosts, seconds)

    def name_undone(self, epoch: int) -> None:
        """A crash has undone all turns since this epoch. `run` could not try those whose message another of them had sent."""
        for agent, entries in self._entries.items():
            for entry in entries:
                place = entry.had_by[-1]
                if entry.kind is Kind.STEP and place.after >= epoch and place.message_id not in self._turns:
                    what = f"a turn that the crash has undone, with the step {plain_name(entry.name)}"
                    self._report.add("untried", agent, f"{what}: start the old code once more, and end it in order")

    def _on_their_way(self, participant: str) -> Iterator[Envelope]:
        yield from self._reader.unrouted(participant)
        for channel in self._reader.incoming(participant):
            yield from self._reader.channel(channel.source, participant) if channel.chunks else ()

    def _try(self, record: AgentSnapshot, participant: str, *, on_demand: bool) -> AgentHost | None:
        """Try all that needs no turn. Returns the agent's host if it has turns to run."""
        report, kind = self._report, record.id.partition("/")[0]
        if self._allowed is None and any(field.serializer == "cloudpickle" for field in record.fields):
            report.add("untried", record.id, "its state is pickled, and loading it runs code: see --allow-cloudpickle")
            return None
        saved, refused = read_agent(record, self._reader.read), report.refused
        report.tried["agents"] += 1
        mailbox = [decode_envelope(data) for data in saved.mailbox]
        readable = [self._try_message(each, "a waiting message") for each in mailbox]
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
        names = self._stored.without_sleepers(participant).ledger or participant, *record.ledgers
        if mailbox and {"" if is_shared(each) else re.split("[/@]", each)[0] for each in names} - self._at_hand:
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
        self._turns.update(each.turn_id for each in mailbox if each.id in open_turns)
        return host

    def _try_message(self, message: Envelope, what: str, counter: str = "messages") -> bool:
        """Whether its target finds a handler for it, and can decode it. No handler runs."""
        cls = self._program.declared_classes.get(message.target) or self._classes.get(message.target.partition("/")[0])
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
        host.id, host.mailbox = message.target, deque([(msgspec.structs.replace(message, timer=None), b"")])
        self._report.tried[counter] += 1
        turn = host.begin_turn(0)
        if isinstance(turn, DeadLettered):
            self._report.add("problem", message.target, f"{what} would become a dead letter: {turn.reason}")
            return False
        turn.abandon()
        return True

    def _open_turns(self, record: AgentSnapshot, saved: SavedAgent, mailbox: list[Envelope]) -> set[bytes]:
        """Ids of the messages up to the last one whose turn has records. Of turns after the cut, only the next had this state."""
        entries = [each.had_by[-1] for each in self._entries.get(record.id, ())]
        begun = {each.message_id for each in saved.journal} | {each.message_id for each in saved.questions}
        begun.update(each.message_id for each in entries if each.after < self._manifest.epoch)
        messages = [
            each for each in mailbox if each.version and not each.type.startswith((RESERVED_PREFIX, UNDO_PREFIX))
        ]
        count = max((n for n, each in enumerate(messages, 1) if each.turn_id in begun or each.commits), default=0)
        may_run = record.running or record.id in self._unread
        if messages and (may_run or any(each.message_id == messages[0].turn_id for each in entries)):
            count = count or 1
        return {each.id for each in messages[:count]}

    def _declared(self, agent: str) -> AgentHost:
        return next(host for host in self._program.roster.declared if host.id == agent)

    def _load(
        self, host: AgentHost, record: AgentSnapshot, saved: SavedAgent, participant: str, open_turns: set[bytes]
    ) -> None:
        def is_kept(message: Envelope) -> bool:
            return message.id in open_turns or not message.version or message.type in {MIGRATION_TYPE, START_TYPE}

        host.descend(record.was or record.id)
        host.unheard = {}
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
        told = partial(Restoration, epoch=self._manifest.epoch, incarnation=self._ancestry.incarnation)
        what = told(host=participant, running=record.running, waiting=record.mailbox_count, timers=record.timers_count)
        host.come_back(identity_of(self._ancestry, self._manifest.cluster), what, ())
        # It has told of its schedules. No timer is to come in the rehearsal.
        host.timers, host.timer_keys = [], None

    async def _rehearse(self, hosts: list[AgentHost], seconds: float) -> None:
        """Afterwards the list is empty."""
        entries = [entry for host in hosts for entry in self._entries.get(host.id, ())]
        await Rehearsal(list(hosts), entries, self._unread, self._manifest, self._ancestry, self._report).run(seconds)
        for files in filter(None, (host.files for host in hosts)):
            files.manager.release()
        hosts.clear()

"""Checks new code against each agent of an epoch: its state, queued messages, timers, open turns and dead letters.

An open turn had started but not committed. `Rehearsal` replays it against its recorded steps.

A *sleeper* is an agent that was evicted from memory. It is *filed* once its record is in a *sleeper file*, a sorted
file in the store.
"""

from __future__ import annotations

import re
from collections import defaultdict, deque
from functools import partial
from itertools import chain, zip_longest
from typing import TYPE_CHECKING, Final, Literal, cast

import msgspec

from participant.agents.agent import Agent
from participant.agents.failures.policies import DeadLettered, Stopped
from participant.agents.hosting.host import START_TYPE, AgentHost, decode_envelope
from participant.agents.mailbox.dead_letters import retry_rejected
from participant.agents.messaging.messages import RESERVED_PREFIX
from participant.agents.persistence.placeholder import NO_STATE
from participant.agents.restoration import Restoration
from participant.agents.scheduling.class_schedules import is_replaced
from participant.agents.scheduling.timers import is_tick
from participant.agents.workflows.final_errors import confirmed, last_failure
from participant.effects.coverage import NONE, is_shared
from participant.effects.entries import Entry, Kind, plain_name
from participant.runtime.cluster.hosting.trial import try_state
from participant.runtime.workspaces.manager import WorkspaceManager
from participant.runtime.workspaces.site import WorkspaceEnvironment
from participant.snapshots.loading import SavedAgent, read_agent
from participant.snapshots.sleepers import form_of, is_forgotten
from participant.state.fields import CutClock
from participant.testing.check.rehearsal import Rehearsal
from protocol.calls import UNDO_PREFIX
from protocol.envelope import MIGRATION_TYPE, Envelope
from protocol.epochs.journal import RECEIVE
from protocol.epochs.stored import StoredEpoch
from protocol.errors import describe
from protocol.offline.reader import EpochReader
from protocol.restore.ancestry import Ancestry, identity_of
from protocol.sources import READER_KIND_PREFIX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from participant.runtime.shared.program import Program
    from participant.state.encoding.serializers import PickleAllowed
    from participant.testing.check.report import Report
    from participant.testing.recorded import Ledger
    from participant.workflows.agent import WorkflowAgent
    from protocol.epochs.dead_letters import Letter
    from protocol.epochs.manifest import AgentSnapshot, Manifest
    from protocol.ports import ObjectStore

_BATCH_SIZE: Final = 256
"""Number of agents whose turns are replayed concurrently."""
_LETTERS_MAX: Final = 16
"""The dead letters of one agent are replayed one after the other, so only this many are."""


def _hint_for_missing(kind: str, *, on_demand: bool) -> str:
    if kind.startswith(READER_KIND_PREFIX):
        source = kind.removeprefix(READER_KIND_PREFIX)
        return f"add the source {source} to that list, beside the agents. The check does not connect to its broker"
    hint = f"add it, keep kind={kind!r} on a renamed class, or see --allow-unclaimed"
    if on_demand:
        hint += f"; `cleancut agent forget --match '{kind}/*'` deletes a kind's agents"
    return hint


class EpochTrial:
    """The compatibility check of one epoch.

    Args:
        program: The code that is tried.
        store: Is only read.
        manifest: The epoch's manifest or outline.
        ledgers: The available effect ledgers by participant. The key "" is the shared ledger.
        allowed: The right to unpickle.
        report: Gets the findings.
        is_running: Leave out the steps that have begun after the cut. Their turns may have got replies since.
    """

    def __init__(
        self,
        program: Program,
        store: ObjectStore,
        manifest: Manifest,
        ledgers: Mapping[str, Ledger],
        allowed: PickleAllowed | None,
        report: Report,
        *,
        is_running: bool = False,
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
            if not (is_running and entry.assignments[-1].after >= manifest.epoch):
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
        self._retries: list[list[Callable[[], AgentHost | None]]] = []
        """For each agent of the batch, functions that load it with one of its dead letters."""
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
                    hint = _hint_for_missing(kind, on_demand=on_demand)
                    self._report.add("warning" if allow_unclaimed else "problem", record.id, f"--app lacks it: {hint}")
                elif (host := self._try(record, name, on_demand=on_demand)) is not None:
                    hosts.append(host)
                if len(hosts) + len(self._retries) >= _BATCH_SIZE:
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
        self._note_if_unread(record, participant, mailbox)
        open_turns = self._open_turns(record, saved, mailbox)
        for message in mailbox:
            is_open = message.id in open_turns
            if not self._try_message(message, "a waiting message", is_open=is_open) and is_open:
                open_turns = set()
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
        load = partial(self._loaded, record, saved, participant, on_demand=on_demand)
        if letters := self._letters_to_replay(record, saved):
            self._retries.append([partial(load, set(), letter) for letter in letters])
        first = not on_demand or form_of(record) not in self._begun
        is_workflow = kind in self._program.versions.workflows
        has_turns = bool(open_turns or migrates or first)
        if not (has_turns or is_workflow) or (host := load(open_turns, None)) is None:
            return None
        if is_workflow:
            self._try_early(cast("WorkflowAgent", host.agent), saved)
        self._begun.add(form_of(record))
        report.tried["turns"] += len(open_turns)
        self._turns.update(message.turn_id for message in mailbox if message.id in open_turns)
        return host if has_turns else None

    def _note_if_unread(self, record: AgentSnapshot, participant: str, mailbox: list[Envelope]) -> None:
        # The effect ledgers that may have its steps. A local one is named "participant/id" or "participant@session".
        names = self._stored.without_sleepers(participant).ledger or participant, *record.ledgers
        ledgers = {"" if is_shared(name) else re.split("[/@]", name)[0] for name in names}
        if mailbox and ledgers - self._available_ledgers:
            self._unread.add(record.id)

    def _try_early(self, workflow: WorkflowAgent, saved: SavedAgent) -> None:
        """Try the messages that came before a workflow's start, and that it has not received yet."""
        entries = chain(saved.journal, *(letter.steps for letter in saved.letters))
        received = {entry.key for entry in entries if entry.kind == RECEIVE}
        for message in map(decode_envelope, workflow.early):
            if message.id not in received:
                self._try_message(message, "an early message")

    def _letters_to_replay(self, record: AgentSnapshot, saved: SavedAgent) -> list[Letter]:
        """Decode an agent's dead letters, and return those whose retry would replay recorded work."""
        letters = []
        for letter in saved.letters:
            self._report.tried["dead_letters"] += 1
            message = letter.message
            if message.target != record.id or _is_internal(message):
                continue
            if problem := self._problem_with(message, is_open=bool(letter.steps)):
                # Without an attempt, the old code could not read it either.
                level: Literal["problem", "warning"] = "problem" if letter.attempts else "warning"
                self._report.add(level, record.id, f"after a retry, its dead letter {problem}")
            elif last_failure(letter.steps).own_error:  # only a confirmed retry runs it
                letters.append(msgspec.structs.replace(letter, steps=confirmed(letter.steps)))
            elif letter.steps:
                letters.append(letter)
        if len(letters) > _LETTERS_MAX:
            self._report.add("warning", record.id, f"only its oldest {_LETTERS_MAX} dead letters were replayed")
        return letters[:_LETTERS_MAX]

    def _class_of(self, agent: str) -> type[Agent] | None:
        return self._program.declared_classes.get(agent) or self._classes.get(agent.partition("/")[0])

    def _try_message(self, message: Envelope, what: str, counter: str = "messages", *, is_open: bool = False) -> bool:
        """Whether its target finds a handler for it, and can decode it. No handler runs."""
        cls = self._class_of(message.target)
        if _is_internal(message):
            return True
        if cls is None:
            # Its target may not have existed with the old code either.
            self._report.add("warning", message.target, f"{what} finds no class in --app")
            return False
        if is_replaced(message, cls.__cleancut_schedules__):
            return True
        self._report.tried[counter] += 1
        if problem := self._problem_with(message, is_open=is_open):
            self._report.add("problem", message.target, f"{what} {problem}")
        return not problem

    def _problem_with(self, message: Envelope, *, is_open: bool) -> str:
        """Say what would happen to a message instead of being handled, or return ""."""
        cls = self._class_of(message.target)
        assert cls is not None, "the callers have checked it"
        versions = self._program.versions
        if cls.__cleancut_fallback__ and is_open:
            return ""  # the rehearsal decodes it as a replay does
        if mismatch := versions.mismatch(message.target, message.type, message.version, message.body):
            return f"would wait for other code: {mismatch.problem}"
        reason = versions.why_unreadable(message) if cls.__cleancut_fallback__ else self._why_unhandled(cls, message)
        return reason and f"would become a dead letter: {reason}"

    def _why_unhandled(self, cls: type[Agent], message: Envelope) -> str:
        if cls not in self._readers:
            agent = Agent.__new__(cls)
            Agent.__init__(agent, message.target)
            self._readers[cls] = AgentHost(agent, self._program.registry, CutClock())
            self._readers[cls].files = None  # it only decodes messages
        host = self._readers[cls]
        host.id = message.target
        host.mailbox = deque([(msgspec.structs.replace(message, timer=None), b"")])
        turn = host.begin_turn(0)
        if isinstance(turn, DeadLettered | Stopped):
            return turn.reason
        turn.abandon()
        return ""

    def _open_turns(self, record: AgentSnapshot, saved: SavedAgent, mailbox: list[Envelope]) -> set[bytes]:
        """Return message ids up to the last one with recorded work.

        Of the turns after the cut, only the first started from this state, so only it can be replayed.
        """
        entries = [entry.assignments[-1] for entry in self._entries.get(record.id, ())]
        begun = {item.message_id for item in saved.journal} | {item.message_id for item in saved.questions}
        begun.update(position.message_id for position in entries if position.after < self._manifest.epoch)
        messages = [message for message in mailbox if not _is_internal(message)]
        count = max(
            (n for n, message in enumerate(messages, 1) if message.turn_id in begun or message.commits), default=0
        )
        may_run = record.running or record.id in self._unread
        if messages and (may_run or any(position.message_id == messages[0].turn_id for position in entries)):
            count = count or 1
        return {message.id for message in messages[:count]}

    def _declared(self, agent: str) -> AgentHost:
        return next(host for host in self._program.roster.declared if host.id == agent)

    def _loaded(
        self,
        record: AgentSnapshot,
        saved: SavedAgent,
        participant: str,
        open_turns: set[bytes],
        letter: Letter | None,
        *,
        on_demand: bool,
    ) -> AgentHost | None:
        """Load an agent with its open turns, or with a dead letter as after its retry. None if that fails."""
        refused = self._report.refused
        if letter is not None:
            saved = saved._replace(journal=[], questions=[])
        try:
            host = self._program.make(record.id) if on_demand else self._declared(record.id)
            self._load(host, record, saved, participant, open_turns)
        except Exception as error:  # noqa: BLE001 - an agent's own restore() may raise anything
            self._report.failed(record.id, describe(error), refused)
            return None
        if letter is not None:
            host.deliver(*retry_rejected(host, letter))
        return host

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
        """Replay the open turns of a batch and then its dead letters, and clear the batch."""
        await self._replay(hosts, seconds, run_nodes=run_nodes, of_dead_letters=False)
        for loaders in zip_longest(*self._retries):
            retried = [host for load in loaders if load and (host := load())]
            await self._replay(retried, seconds, run_nodes=run_nodes, of_dead_letters=True)
        hosts.clear()
        self._retries.clear()

    async def _replay(self, hosts: list[AgentHost], seconds: float, *, run_nodes: bool, of_dead_letters: bool) -> None:
        entries = [entry for host in hosts for entry in self._entries.get(host.id, ())]
        rehearsal = Rehearsal(
            list(hosts),
            entries,
            self._unread,
            self._manifest,
            self._ancestry,
            self._report,
            program=self._program,
            of_dead_letters=of_dead_letters,
            run_nodes=run_nodes,
        )
        await rehearsal.run(seconds)
        for files in filter(None, (host.files for host in hosts)):
            files.manager.release()


def _is_internal(message: Envelope) -> bool:
    """Version 0 marks signals, such as the answers to calls."""
    return not message.version or message.type.startswith((RESERVED_PREFIX, UNDO_PREFIX))

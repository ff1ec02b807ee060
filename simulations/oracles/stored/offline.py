"""Checks the offline tools (copy, export, diff and others) against the state recorded at each cut (I57).

At the end of a run, a few epochs are copied out of the store. The tools work on that copy, so they do not affect the
simulated cluster.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from coordinator.ledger import Ledger
from coordinator.ledger.lineage import Lineage
from coordinator.ledger.recovery import numbers_of
from coordinator.runtime.disasters.recovery import rebuild_ledger
from coordinator.runtime.disasters.traces import read_traces
from participant.agents.hosting.host import decode_envelope
from protocol.envelope import MIGRATION_TYPE
from protocol.epochs.digests import EPOCHS_PREFIX, SNAPSHOTS_PREFIX, digest, manifest_key, pack_key
from protocol.epochs.stored import read_outline
from protocol.epochs.walk import walk_epoch
from protocol.errors import ObjectCorrupt, ObjectMissing, SnapshotError
from protocol.offline.agent_search import AgentQuery, find_agents
from protocol.offline.archive import Archive, write_archive
from protocol.offline.check import check_store
from protocol.offline.copy import Copier
from protocol.offline.diff import changes_between
from protocol.offline.follower import Follower
from protocol.offline.reader import EpochReader, hashable
from protocol.offline.rows import rows_of
from protocol.offline.state_pages import Page, PageReader
from protocol.offline.times import epoch_at, epoch_start_times, read_time
from protocol.offline.usage import measure_usage
from protocol.storage import ensure_format
from protocol.storage.encrypted import PREFIXES, EncryptedStore
from protocol.storage.rotation import Rewritten, encrypt_store
from simulations.oracles.stored.corruption import was_corrupted
from simulations.world.event_queue import US
from simulations.world.prng import sample, shuffled, stream
from simulations.world.storage.offline import Keyring, MemoryFile, without_files_and_threads
from simulations.world.storage.store_view import OpenMemory
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from protocol.offline.copy import CopyResult
    from protocol.ports import ObjectStore
    from simulations.cluster.cluster import SimulatedCluster

TOOLS: Final = (
    "copy",
    "export",
    "rows",
    "pages",
    "diff",
    "follow",
    "times",
    "usage",
    "find",
    "repair",
    "recover",
    "encrypt",
)
"""Methods of `_Tools`, in the order in which they run."""
_OLDER: Final = 2
"""Number of randomly chosen epochs to check in addition to the newest."""
_ORPHAN: Final = b"what an aborted epoch has left"


def check_offline(cluster: SimulatedCluster) -> None:
    """Run all tools.

    Raises:
        Violation: I57.
    """
    tools = _Tools(cluster)
    if not tools.epochs:
        return
    with without_files_and_threads():
        for name in TOOLS:
            try:
                getattr(tools, name)()
            except (_Wrong, SnapshotError) as error:
                raise Violation("I57", f"{name}, with epochs {tools.epochs}: {error}") from error
    cluster.probes.hit("offline.tools")


class _Wrong(Exception):
    """A tool's result is not the right one."""


class _Interrupted(Exception):
    """The operator's command is killed."""


class _Agent(NamedTuple):
    """One agent at a cut, as the ground truth has it."""

    state: bytes
    """Empty: only the agent's own code can read it."""
    mailbox: list[str]
    """Ids of the messages."""


def _same(label: str, actual: object, expected: object) -> None:
    if actual != expected:
        raise _Wrong(f"{label}: {actual!r:.300}, expected {expected!r:.300}")


def _quiet(_done: int, _all: int) -> None:
    """Ignore a progress report."""


def _migrates(reader: EpochReader, agent: str) -> bool:
    return any(message.type == MIGRATION_TYPE for message in reader.mailbox(agent))


def _sizes(store: ObjectStore) -> dict[str, int]:
    return {key: store.size(key) for key in store.list("")}


class _Tools:
    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._history = cluster.oracles.history
        self._keys = cluster.keys
        self._random = stream(cluster.options.seed, "offline tools")
        kept = [
            epoch
            for epoch, state in self._history.states.items()
            if state == "committed" and epoch not in cluster.oracles.collection.retired
        ]
        drawn = [*sample(self._random, kept[:-1], _OLDER), *kept[-1:]]
        self.epochs = [epoch for epoch in drawn if not was_corrupted(cluster, epoch)]
        self._seen = {
            epoch: {
                agent: _Agent(state, [decode_envelope(data).id.hex() for data in cut.mailboxes[agent]])
                for cut in cluster.handovers.restored_cuts(epoch, 0).values()
                for agent, state in cut.states.items()
            }
            for epoch in self.epochs
        }
        for epoch, seen in self._seen.items():
            # A forgotten agent stays in epochs, without a state, for as long as its outputs wait.
            reader = EpochReader.open(cluster.store.as_written, epoch)
            for record in map(reader.agent_snapshot, reader.agents()):
                if record.outputs_count and not record.fields:
                    seen.setdefault(record.id, _Agent(b"", []))
        self._store = OpenMemory(cluster.name)
        ensure_format(self._store, cluster.name, mint=lambda: cluster.identity)

    def _is_as_seen(self, epoch: int, agent: str, fields: dict[str, Any], mailbox: list[str]) -> None:
        seen = self._seen[epoch][agent]
        if seen.state and self._cluster.workload.forms.stored(fields) != seen.state:
            raise _Wrong(
                f"{agent} of epoch {epoch} is {fields!r:.200}, and was {msgspec.msgpack.decode(seen.state)!r:.200}"
            )
        _same(f"mailbox of {agent} in epoch {epoch}", mailbox, seen.mailbox)

    def _holds(self, reader: EpochReader, epoch: int) -> None:
        _same(f"agents of epoch {epoch}", list(reader.agents()), sorted(self._seen[epoch]))
        for agent in self._seen[epoch]:
            self._is_as_seen(
                epoch, agent, reader.state(agent).fields, [message.id.hex() for message in reader.mailbox(agent)]
            )

    def _changed(self, old: int, new: int) -> set[str]:
        """Agents of both epochs whose states are known, and differ."""
        before = self._seen[old]
        after = self._seen[new]
        states = {agent: {before[agent].state, after[agent].state} for agent in before.keys() & after.keys()}
        return {agent for agent, both in states.items() if len(both - {b""}) == 2}

    def _copy(self, *, repair: bool) -> CopyResult:
        source = self._cluster.store.now
        wanted = set(map(manifest_key, self.epochs))
        listing = {key: 0 for key in source.list("") if key in wanted or not key.startswith(EPOCHS_PREFIX)}
        return Copier(source, self._store, self._keys, repair=repair).run(listing, _quiet)

    def copy(self) -> None:
        """Check that a copy has every epoch and that repeating it writes nothing."""
        _same("copied", self._copy(repair=False).epochs, self.epochs)
        for epoch in self.epochs:
            self._holds(EpochReader.open(self._store, epoch), epoch)
        _same("objects that are copied again", self._copy(repair=False).objects, 0)

    def export(self) -> None:
        """Check that an archive holds its epoch and is rejected after a bit flip."""
        epoch = self._random.pick(self.epochs)
        file = MemoryFile()
        key = Ed25519PublicKey.from_public_bytes(self._keys.public_key())
        write_archive(self._store, epoch, self._keys, file)
        archive = Archive(file, "archive")
        archive.verify(key)
        self._holds(EpochReader.open(archive, archive.epoch), epoch)
        offset = self._random.below(file.tell())
        file.getbuffer()[offset] ^= 1 << self._random.below(8)
        try:
            Archive(file, "archive").verify(key)
        except ObjectCorrupt:
            return
        raise _Wrong(f"byte {offset} of the archive of epoch {epoch} is changed, and it passes")

    def rows(self) -> None:
        """Check that an epoch's agents can be rebuilt from its exported rows."""
        epoch = self._random.pick(self.epochs)
        reader = EpochReader.open(self._store, epoch)
        fields: dict[str, dict[str, Any]] = {}
        mailboxes: dict[str, list[str]] = {}
        for row in rows_of(reader):
            if row.kind == "agent":  # a keyed field without entries has no row
                keyed = [field.name for field in reader.agent_snapshot(row.agent).fields if field.shape == "keyed"]
                fields[row.agent] = {name: {} for name in keyed}
                mailboxes[row.agent] = []
            elif row.kind == "mailbox":
                mailboxes[row.agent].append(row.value["id"])
            elif row.field is not None and row.key is None:
                fields[row.agent][row.field] = row.value
            elif row.field is not None:
                fields[row.agent][row.field][hashable(row.key)] = row.value
        _same(f"agents of epoch {epoch}", list(fields), sorted(self._seen[epoch]))
        for agent, state in fields.items():
            self._is_as_seen(epoch, agent, state, mailboxes[agent])

    def pages(self) -> None:
        """Check that the largest agent can be rebuilt from its pages."""
        epoch = self._random.pick(self.epochs)
        seen = self._seen[epoch]
        outline = read_outline(self._store, epoch)
        for agent in sorted(seen, key=lambda name: (len(seen[name].state), name))[-1:]:
            whole = PageReader(self._store, outline, Page()).state_page(agent)
            limit = 1 + max([*whole["counts"].values(), whole["mailbox_count"]]) // 3
            fields: dict[str, Any] = {}
            mailbox: list[str] = []
            for offset in range(0, 3 * limit, limit):
                reader = PageReader(self._store, outline, Page(offset=offset, limit=limit))
                page = reader.state_page(agent)
                mailbox += [message["id"] for message in page["mailbox"]]
                for name, part in reader.state(agent).fields.items():
                    if offset and isinstance(part, dict | list):
                        part = fields[name] | part if isinstance(part, dict) else fields[name] + part  # noqa: PLW2901
                    fields[name] = part
                if not page["more"]:
                    break
            self._is_as_seen(epoch, agent, fields, mailbox)

    def diff(self) -> None:
        """Check that a diff lists exactly the added and removed agents and the changed fields."""
        old = self.epochs[0]
        new = self.epochs[-1]
        before = self._seen[old]
        after = self._seen[new]
        readers = EpochReader.open(self._store, old), EpochReader.open(self._store, new)
        changes = list(changes_between(*readers))
        added_or_removed = {change.agent for change in changes if change.kind == "agent" and not change.path}
        _same("agents that have come or gone", sorted(added_or_removed), sorted(before.keys() ^ after.keys()))
        # `copy` has shown that these readers give the states of the ground truth.
        differ = []
        for agent in sorted(before.keys() & after.keys()):
            old_fields, new_fields = (reader.state(agent).fields for reader in readers)
            differ += [
                (agent, name)
                for name in sorted({*old_fields, *new_fields})
                if old_fields.get(name, {}) != new_fields.get(name, {})
            ]
        named = {
            (change.agent, change.path[0])
            for change in changes
            if change.kind == "state" and change.agent not in added_or_removed
        }
        _same("fields that differ", sorted(named), differ)

    def follow(self) -> None:
        """Check that a follower reads epochs in any order and reports every changed agent."""
        follower = Follower(self._store)
        last = 0
        for epoch in shuffled(self._random, self.epochs):
            reader = follower.read(read_outline(self._store, epoch))
            self._holds(reader, epoch)
            changed = self._seen[epoch].keys() ^ self._seen.get(last, {}).keys()
            changed |= self._changed(last, epoch) if last else set()
            _same(f"changes from epoch {last} to {epoch} that are not reported", sorted(changed - reader.changed), [])
            last = epoch

    def times(self) -> None:
        """Check that looking up an epoch's start time finds that epoch, unless a clock has jumped."""
        if any(name.startswith("clock.") for name in self._cluster.probes.hits):
            return
        for epoch in self.epochs:
            # Replicating the start entry took longer than 10 us, and the next one is proposed only after it.
            wall = self._cluster.wall_at_start + self._history.started_at[epoch] - 10 * US
            when = datetime.fromtimestamp(wall / 1e9, UTC)
            text = f"{when:%Y-%m-%d %H:%M:%S.%f}Z"
            _same(
                f"the epoch at {text}", epoch_at(epoch_start_times(self._store), read_time("at", text, when))[0], epoch
            )

    def usage(self) -> None:
        """Each epoch is counted, and a leftover object is the only orphan."""
        self._store.put(pack_key(digest(_ORPHAN)), _ORPHAN)
        usage = measure_usage(self._store, _sizes(self._store), only=None, progress=_quiet)
        self._store.delete(pack_key(digest(_ORPHAN)))
        _same("epochs", sorted(share.name for share in usage.epochs), self.epochs)
        _same("bytes of orphans", usage.orphan_bytes, len(_ORPHAN))
        agents = {agent for seen in self._seen.values() for agent in seen}
        for epoch in self.epochs:
            # An epoch keeps a departed member's entire final snapshot, including agents that have moved since.
            left = {row.participant for row in EpochReader.open(self._store, epoch).manifest.members if row.left}
            agents |= {reference.agent for reference in walk_epoch(self._store, epoch) if reference.participant in left}
        _same("agents that no epoch has", sorted({share.name for share in usage.agents} - agents), [])

    def find(self) -> None:
        """Check that the pages of a search have each agent of a kind once, and that a condition selects by value."""
        epoch = self.epochs[-1]
        # `copy` has shown that this reader gives the states of the ground truth.
        reader = EpochReader.open(self._store, epoch)
        by_kind: dict[str, dict[str, dict[str, Any]]] = {}
        for state in map(reader.state, reader.agents()):
            if state.state_version:
                by_kind.setdefault(state.agent.partition("/")[0], {})[state.agent] = state.fields
        for kind, states in by_kind.items():
            everyone = AgentQuery(kind=kind, limit=1 + len(states) // 3)
            _same(f"agents of the kind {kind}", self._search(epoch, everyone), (list(states), []))
            numbers = [(name, value) for name, value in states[min(states)].items() if type(value) is int]
            for name, value in numbers[:2]:
                found, unreadable = self._search(epoch, msgspec.structs.replace(everyone, where={name: value}))
                undecided = [
                    agent for agent, fields in states.items() if name not in fields or _migrates(reader, agent)
                ]
                expected = [
                    agent for agent, fields in states.items() if agent not in undecided and fields[name] == value
                ]
                _same(f"agents with {name}={value}", found, expected)
                above, _ = self._search(epoch, msgspec.structs.replace(everyone, where={name: {">": value}}))
                numbered = {agent: fields.get(name) for agent, fields in states.items() if agent not in undecided}
                larger = [agent for agent, number in numbered.items() if type(number) is int and number > value]
                _same(f"agents with {name}>{value}", above, larger)
                _same(f"agents whose {name} is unreadable for no reason", sorted({*unreadable} - {*undecided}), [])

    def _search(self, epoch: int, query: AgentQuery) -> tuple[list[str], list[str]]:
        """Return the matching agents of all pages, and the unreadable ones."""
        found: list[str] = []
        unreadable: list[str] = []
        while True:
            page = find_agents(self._store, epoch, query, {})
            found += (row.agent for row in page.agents)
            unreadable += (row.agent for row in page.unreadable)
            if page.after is None:
                return found, unreadable
            query = msgspec.structs.replace(query, after=page.after)

    def _damage(self) -> list[int]:
        """Change a bit in a local snapshot of the newest epoch; returns the epochs that do not need it."""
        named = {epoch: [reference.key for reference in walk_epoch(self._store, epoch)] for epoch in self.epochs}
        key = self._random.pick([name for name in named[self.epochs[-1]] if name.startswith(SNAPSHOTS_PREFIX)])
        data = bytearray(self._store.find(key) or b"")
        data[self._random.below(len(data))] ^= 1
        self._store.replace(key, bytes(data))
        return [epoch for epoch in self.epochs if key not in named[epoch]]

    def _whole(self) -> list[int]:
        sealed = {epoch: self._history.sealed[epoch] for epoch in self.epochs}
        return check_store(
            self._store, _sizes(self._store), self._keys, deep=True, sealed=sealed, progress=_quiet
        ).whole

    def repair(self) -> None:
        """Check that verification finds the epochs affected by corruption, and that a copy with `repair` fixes them."""
        intact = self._damage()
        _same("intact epochs after the damage", self._whole(), intact)
        self._copy(repair=True)
        _same("intact epochs after the repair", self._whole(), self.epochs)

    def recover(self) -> None:
        """Check that a rebuilt ledger continues from the newest intact epoch and reuses no number (P12)."""
        cluster = self._cluster
        ledger = Ledger(cluster.name)
        traces = read_traces(self._store, self._keys, None)
        _same("an empty ledger may lead", not traces.unknown_to(ledger.state), False)  # noqa: FBT003 - a value
        newest = max(cluster.log.processes.values(), key=lambda process: process.applied)
        ledger.load(newest.ledger.dump())
        _same("what the true ledger does not know", traces.unknown_to(ledger.state), "")
        self._recover_from(self.epochs, [])
        self._recover_from(self._damage(), [ledger] if self._random.chance(1, 2) else [])
        self._copy(repair=True)

    def _recover_from(self, intact: list[int], surviving_ledgers: list[Ledger]) -> None:
        cluster = self._cluster
        history = self._history
        # Only a ledger knows what an operator has abandoned.
        wanted = max(
            (epoch for epoch in intact if not (surviving_ledgers and epoch in history.rolled_back_epochs)), default=0
        )
        try:
            state = rebuild_ledger(
                self._store, self._keys, cluster.name, surviving_ledgers, _quiet, at=cluster.wall("")
            ).ledger.state
        except ObjectCorrupt, ObjectMissing:
            if wanted:
                raise
            return
        _same("the recovery epoch", Lineage(state).recovery_epoch, wanted or "a refusal")
        used = {
            "incarnation": history.incarnation,
            "epoch": max(history.states),
            "session": max(cluster.truth.processes),
            "term": history.term,
        }
        given = numbers_of(state)._replace(incarnation=state.next_incarnation - 1)
        _same("reused numbers", [name for name in used if getattr(given, name) <= used[name]], [])
        if not surviving_ledgers:
            hosts = {member.id: tuple(sorted(member.agents)) for member in state.topology.members}
            _same("members", hosts, history.started[wanted].agents)

    def encrypt(self) -> None:
        """Check that epochs stay readable during encryption and key rotation, which leave no plaintext or old key."""
        store = self._store
        epoch = self._random.pick(self.epochs)
        keyring = Keyring()
        plain = {key: store.find(key) or b"" for key in store.list("") if key.startswith(PREFIXES)}
        stop_at = 1 + self._random.below(len(plain))

        def interrupt(done: Rewritten) -> None:
            if done.rewritten == stop_at:
                raise _Interrupted

        for _ in range(2):
            keyring.keys.append(bytes(self._random.below(256) for _ in range(32)))
            try:
                encrypt_store(store, keyring.path, interrupt)
            except _Interrupted:
                self._holds(EpochReader.open(EncryptedStore(store, keyring.path), epoch), epoch)
        encrypt_store(store, keyring.path)
        del keyring.keys[0]
        encrypted = EncryptedStore(store, keyring.path)
        for key, data in plain.items():
            damaged = key in self._cluster.store.spoiled.originals  # only a segment of the history can be
            if not damaged and (data in (store.find(key) or b"") or encrypted.get(key, size_max=len(data)) != data):
                raise _Wrong(f"{key} is still plain, or has other bytes")

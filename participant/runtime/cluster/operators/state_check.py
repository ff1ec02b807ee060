"""Checks whether an epoch is compatible with the local code, by decoding and discarding its states and messages."""

from __future__ import annotations

from collections import Counter
from time import monotonic
from typing import TYPE_CHECKING, Final, NamedTuple

from participant.agents.persistence.loading import check_fields
from participant.snapshots.loading import read_fields
from participant.state.encoding.serializers import allow_pickle, refuse_foreign_pickles
from protocol.epochs.digests import manifest_key
from protocol.errors import RecoveryError, SnapshotError, StoreError, UndecodableMessage
from protocol.ids import Epoch
from protocol.limits import MANIFEST_BYTES_MAX
from protocol.offline.reader import EpochReader
from protocol.restore.plan import OWN_MESSAGES
from protocol.shards import NO_SHARDS, Shards

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from participant.agents.agent import Agent
    from participant.agents.messaging.messages import MessageRegistry
    from protocol.envelope import Envelope
    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore

SECONDS_MAX: Final = 25.0
"""Time limit of the check. The coordinators wait a little longer for the answer."""


class Incompatibilities(NamedTuple):
    """States and messages that could not be restored."""

    states: tuple[tuple[str, str], ...] = ()
    """Agents whose state does not fit the code, each with the reason."""
    messages: tuple[tuple[str, str], ...] = ()
    """Agents with waiting messages that cannot be decoded, each with a sentence about these."""
    notes: tuple[str, ...] = ()


def check_states(
    epoch: int,
    agents: Collection[str],
    classes: Mapping[str, type[Agent]],
    *,
    store: ObjectStore,
    keys: ClusterKeys,
    registry: MessageRegistry,
    allow_cloudpickle: bool,
    shards: Shards = NO_SHARDS,
    samples: bool = False,
    sinks: Collection[str] | None = None,
) -> Incompatibilities:
    """Check agents of an epoch. Blocks.

    Args:
        epoch: A committed epoch.
        agents: The agents' ids in this epoch.
        classes: Agent classes by kind, former kinds included.
        store: The cluster's store.
        keys: Verify the manifest's signature before anything is unpickled.
        registry: Message types known here.
        allow_cloudpickle: The participant's setting.
        shards: Their agents are checked, too.
        samples: See `EpochReader`.
        sinks: Names of the sinks here; None: outputs are not checked.
    """
    if not agents and not shards:
        return Incompatibilities()
    deadline = monotonic() + SECONDS_MAX
    try:
        reader = EpochReader.open(store, Epoch(epoch), samples=samples)
        wanted = {*agents, *(agent for agent in (reader.agents() if shards else ()) if agent in shards)}
        allowed = None
        if allow_cloudpickle:
            manifest = store.get(manifest_key(Epoch(epoch)), size_max=MANIFEST_BYTES_MAX)
            allowed = allow_pickle(manifest, keys, allow_cloudpickle=True, store=store)
        sources = (row.participant for row in reader.manifest.members if row.shards and shards.overlaps(row.shards))
        backlog = [message for name in sources for message in reader.backlog(name) if message.target in shards]
        messages = _undecodable(reader, wanted, backlog, registry) if wanted or backlog else []
        states: list[tuple[str, str]] = []
        for member in reader.manifest.members:
            if not (member.shards or wanted.intersection(member.agents)):
                continue
            for snapshot in reader.snapshot(member.participant).agents:
                cls = classes.get(snapshot.id.partition("/")[0])
                if snapshot.id not in wanted or cls is None:
                    continue
                if monotonic() > deadline:
                    note = f"{len(wanted)} agents' states were not decoded in {SECONDS_MAX:.0f} s and are unchecked"
                    return Incompatibilities(tuple(states), tuple(messages), (note,))
                wanted.remove(snapshot.id)
                try:
                    refuse_foreign_pickles(keys, member.participant, (snapshot,))
                    check_fields(cls, snapshot.id, read_fields(snapshot, reader.read), snapshot.state_version, allowed)
                    # An on-demand agent only waits for its sink, so it does not fail the restore.
                    if sinks is not None and snapshot.outputs and snapshot.id not in shards:
                        _require_sinks(reader, snapshot.id, sinks)
                except RecoveryError as error:
                    states.append((snapshot.id, str(error).removeprefix(f"agent {snapshot.id}: ")))
        return Incompatibilities(tuple(states), tuple(messages))
    except (StoreError, SnapshotError) as error:
        return Incompatibilities(notes=(f"the epoch's states cannot be read here: {error}",))


def _require_sinks(reader: EpochReader, agent: str, sinks: Collection[str]) -> None:
    for output in reader.outputs(agent):
        if output.sink not in sinks:
            raise RecoveryError(f"it holds outputs for sink {output.sink!r}: add that sink to its participant")


def _undecodable(
    reader: EpochReader, agents: set[str], backlog: list[Envelope], registry: MessageRegistry
) -> list[tuple[str, str]]:
    """Find messages that have a handler but cannot be decoded. The restore plan reports those without one."""
    agents = agents | {envelope.target for envelope in backlog}
    known = frozenset(registry.names())
    failures: Counter[tuple[str, str]] = Counter()

    def check(envelope: Envelope) -> None:
        name = envelope.type
        version = abs(envelope.version)
        if envelope.target not in agents or name.startswith(OWN_MESSAGES) or (name, version) not in known:
            return
        try:
            registry.decode(name, version, envelope.body)
        except UndecodableMessage as error:
            failures[envelope.target, str(error)] += 1

    for agent in agents & set(reader.agents()):
        for envelope in (*reader.mailbox(agent), *(late for _, late in reader.timers(agent))):
            check(envelope)
    for envelope in backlog:
        check(envelope)
    for channel in reader.manifest.channels:
        if channel.messages:
            for envelope in reader.channel(channel.source, channel.target):
                check(envelope)
    return [(agent, f"{count} times: {why}" if count > 1 else why) for (agent, why), count in failures.items()]

"""Tests code compatibility by loading saved state into throwaway agents.

A host tries samples of each *form* (kind, state version and set of fields). ``cleancut check`` tries all agents.

A *sleeper* is an agent that was evicted from memory. It is *filed* once its record is in a *sleeper file*, a sorted
file in the store.
"""

from __future__ import annotations

from collections import defaultdict
from functools import partial
from itertools import chain, islice
from typing import TYPE_CHECKING, Final

from participant.agents.hosting.host import AgentHost, decode_envelope
from participant.agents.persistence.compatibility import LoadResult
from participant.agents.persistence.loading import load_fields, needs_turn, scratch_agent
from participant.agents.persistence.migration_turn import decode_old_state
from participant.agents.persistence.migrations import MigrationFailed, SavedField
from participant.agents.persistence.placeholder import NO_STATE
from participant.legacy.unions import with_marks
from participant.runtime.base.threads import in_thread
from participant.snapshots.loading import SavedAgent, read_agent
from participant.snapshots.sleepers import form_of
from participant.state.encoding.serializers import PickleAllowed, allow_pickle, refuse_foreign_pickles
from participant.state.fields import CutClock
from protocol.envelope import MIGRATION_TYPE
from protocol.epochs.digests import manifest_key
from protocol.epochs.packs import ChunkReader
from protocol.epochs.sleeper_files import find
from protocol.epochs.stored import StoredEpoch, read_outline
from protocol.errors import ObjectCorrupt, ObjectMissing, RecoveryError, describe
from protocol.ids import Epoch
from protocol.limits import CONTENT_BYTES_MAX, MANIFEST_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Mapping

    from participant.runtime.shared.program import Program
    from protocol.epochs.manifest import AgentSnapshot
    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore

SAMPLES_MAX: Final = 256
"""Agents of one kind, version and set of fields that a host tries, once one has failed."""


def try_state(program: Program, record: AgentSnapshot, saved: SavedAgent, allowed: PickleAllowed | None) -> LoadResult:
    """Load the state of an agent that the program declares, or whose kind it hosts."""
    version = record.state_version
    fields: Mapping[str, SavedField] = saved.fields
    if saved.mailbox and (first := decode_envelope(saved.mailbox[0])).type == MIGRATION_TYPE:
        old = decode_old_state(first.body)
        version = old.version
        fields = old.fields
    kind, _, name = record.id.partition("/")
    try:
        if (declared := program.declared_classes.get(record.id)) is None:
            agent = AgentHost(program.factories[kind](name), program.registry, CutClock()).agent
        else:
            agent = scratch_agent(declared, record.id)  # the arguments of its `__init__` are not known
        if needs_turn(agent, version):
            return LoadResult(record.id, version, "untried", "its migration awaits")
        fields = with_marks(record.id, fields, version, program.registry.fields_without_unions)
        load_fields(agent, fields, version, allowed)
    except RecoveryError as error:
        why = str(error).removeprefix(f"agent {record.id}: ")
        return LoadResult(record.id, version, "raises" if isinstance(error, MigrationFailed) else "refused", why)
    except (Exception, SystemExit) as error:  # noqa: BLE001 - an agent's own __init__ may raise anything
        return LoadResult(record.id, version, "refused", f"it cannot be constructed: {describe(error)}")
    return LoadResult(record.id, version, "loads")


async def try_samples(
    program: Program, store: ObjectStore, epoch: int, keys: ClusterKeys, *, participant: str, allow_cloudpickle: bool
) -> list[LoadResult]:
    """Try one agent of each form that the program may get from an epoch. If one fails, try more of each.

    Raises:
        StoreError: The epoch cannot be read.
    """
    forms = await in_thread(_samples, program, store, epoch, keys, participant)
    allowed = None
    if allow_cloudpickle:
        manifest = await in_thread(partial(store.get, manifest_key(Epoch(epoch)), size_max=MANIFEST_BYTES_MAX))
        allowed = await in_thread(partial(allow_pickle, manifest, keys, allow_cloudpickle=True, store=store))
    read = partial(ChunkReader(store).join, size_max=CONTENT_BYTES_MAX)

    async def attempt(record: AgentSnapshot) -> LoadResult:
        try:
            saved = await in_thread(read_agent, record, read)
        except (ObjectCorrupt, ObjectMissing) as error:
            return LoadResult(record.id, record.state_version, "untried", str(error))
        return try_state(program, record, saved, allowed)

    tried = [await attempt(records[0]) for records in forms]
    if any(result.failed for result in tried):
        tried += [await attempt(record) for records in forms for record in records[1:]]
    return tried


def _samples(
    program: Program, store: ObjectStore, epoch: int, keys: ClusterKeys, participant: str
) -> list[list[AgentSnapshot]]:
    """Return sample records, grouped by form. Blocks."""
    stored = StoredEpoch(store, read_outline(store, epoch), sleepers=False)
    hosted = frozenset(program.hosted)
    forms: defaultdict[object, dict[str, AgentSnapshot]] = defaultdict(dict)
    for name, row in stored.rows.items():
        shards = row.shards if row.shards and not hosted.isdisjoint(row.shards.kinds) else ()
        if not (shards or name == participant or any(agent in program.declared_classes for agent in row.agents)):
            continue
        views = stored.views(name) if shards else ()
        newer = {snapshot.id for snapshot in stored.without_sleepers(name).agents}
        named = (find(views, agent) for view in views for agent in view.file.summary().samples if agent not in newer)
        filed = chain(named, islice(stored.filed(name, ""), SAMPLES_MAX)) if views else ()
        for record in chain(
            stored.unfiled(name), (entry.record() for entry in filed if entry and entry.due is not False)
        ):
            on_demand = record.id in shards and record.id.partition("/")[0] in hosted
            ours = (on_demand or record.id in program.declared_classes) and record.state_version != NO_STATE
            form = form_of(record), bool(record.mailbox_count)  # a migration may wait in the mailbox
            if ours and len(alike := forms[form]) < SAMPLES_MAX and _may_load(keys, name, record):
                alike[record.id] = record
    return [list(alike.values()) for alike in forms.values() if alike]


def _may_load(keys: ClusterKeys, writer: str, record: AgentSnapshot) -> bool:
    try:
        refuse_foreign_pickles(keys, writer, (record,))
    except RecoveryError:
        return False
    return True

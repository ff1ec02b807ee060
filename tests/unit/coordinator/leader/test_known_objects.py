"""Which objects a leader reads from a bucket to check a cut, and that the others are checked all the same."""

from dataclasses import replace

from coordinator.leader.assembler import assemble_from_store
from coordinator.leader.collector_jobs import Mark
from coordinator.leader.events import AssemblyRequest, CutAssembled, CutRefused
from coordinator.leader.known_objects import KnownObjects
from coordinator.retention import Retention
from coordinator.runtime.collector.work import StoreWork
from participant.snapshots.capture import run_to_completion
from protocol.epochs.digests import digest, manifest_key, snapshot_key
from protocol.epochs.layers import encode_standalone
from protocol.epochs.manifest import LAYERED, LocalSnapshot, ManifestMember
from protocol.limits import SCRUB_NS
from protocol.members import Member
from tests.support.fakes.coordinator_world import KEYS, replace_struct
from tests.support.fakes.high_latency_store import DistantStore

MEMBERS = tuple(Member(id=f"p{number}", session=number, agents=(), targets=()) for number in range(1, 8))


def head(member):
    fields = {"cluster": "test", "incarnation": 1, "epoch": 5, "topology": 2, "outgoing": (), "incoming": ()}
    return encode_standalone(
        LocalSnapshot(format=LAYERED, participant=member.id, session=member.session, agents=(), **fields)
    )


HEADS = {member.id: head(member) for member in MEMBERS}
REQUEST = AssemblyRequest(
    cluster="test",
    epoch=5,
    incarnation=1,
    started_at=1,
    policy="manual",
    previous="",
    topology=2,
    members=MEMBERS,
    snapshots=tuple((name, digest(data)) for name, data in HEADS.items()),
)


class Leader:
    def __init__(self):
        self.store = DistantStore()
        self.known = KnownObjects()
        for data in HEADS.values():
            self.store.put(snapshot_key(digest(data)), data)

    def assemble(self, request=REQUEST, reported=HEADS, now=1):
        self.store.operations.clear()
        event = assemble_from_store(request, self.store, KEYS, self.known.cached_objects(request, reported, now))
        if isinstance(event, CutAssembled):
            self.known.assembled(event)
        return event

    def read(self):
        keys = {key for _, key in self.store.operations}
        return {name for name, data in HEADS.items() if snapshot_key(digest(data)) in keys}


def test_a_head_in_a_report_is_checked_against_its_digest():
    leader = Leader()
    first = leader.assemble()
    assert leader.read() == set(HEADS)
    assert leader.assemble().manifest == first.manifest
    assert leader.read() == set()
    refused = leader.assemble(reported=HEADS | {"p3": HEADS["p4"]})
    assert isinstance(refused, CutRefused)
    assert refused.participant == "p3"


def test_the_snapshot_of_a_member_that_leaves_is_read():
    leader = Leader()
    leader.assemble()
    leader.assemble(replace(REQUEST, members=(replace_struct(MEMBERS[0], leaving=True), *MEMBERS[1:])))
    assert leader.read() == {"p1"}


def test_the_snapshot_of_suspended_agents_is_read_once_a_minute():
    row = ManifestMember(participant="p1", session=1, snapshot=digest(HEADS["p1"]), agents=())
    leader = Leader()
    request = replace(REQUEST, members=MEMBERS[1:], suspended=(row,))
    leader.assemble(request)
    for now, read in ((SCRUB_NS, set()), (SCRUB_NS + 1, {"p1"}), (SCRUB_NS + 2, set())):
        assert isinstance(leader.assemble(request, {}, now), CutAssembled)
        assert leader.read() == read


def test_a_new_leader_makes_the_sealed_manifest_whether_that_names_a_table_or_not():
    inline, shared = (Leader().assemble(replace(REQUEST, unchanged=flag)) for flag in (False, True))
    assert bool(inline.table) is False
    assert bool(shared.table) is True
    for sealed, unchanged in ((inline, True), (shared, False)):
        again = Leader().assemble(replace(REQUEST, unchanged=unchanged, sealed=sealed.digest))
        assert again.manifest == sealed.manifest
        assert again.table == sealed.table


def test_the_collector_leaves_the_table_that_the_next_idle_epoch_would_name():
    leader = Leader()
    kept = leader.assemble()
    leader.store.put(manifest_key(5), kept.manifest)
    table = snapshot_key(digest(leader.assemble(replace(REQUEST, epoch=6, unchanged=True)).table))
    orphan = snapshot_key(digest(b"orphan"))
    job = Mark(
        listed={table: 1, orphan: 1},
        through=5,
        kept={5: kept.digest},
        started_at={5: 1},
        retired=frozenset(),
        uncommitted=frozenset(),
        snapshots=(),
        unfinished=False,
        thorough=False,
        rules=Retention(),
    )
    assert run_to_completion(StoreWork(leader.store).steps(job)).sizes == {orphan: 1}

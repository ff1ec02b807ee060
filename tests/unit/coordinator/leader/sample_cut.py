"""The snapshots of a consistent cut, and a request to assemble them."""

from coordinator.leader.events import AssemblyRequest
from protocol.epochs.digests import digest
from protocol.epochs.documents import encode_local_snapshot
from protocol.epochs.manifest import AgentSnapshot, ChunkRef, FieldRef, IncomingCut, LocalSnapshot, OutgoingCut
from protocol.members import Member
from tests.support.fakes.coordinator_world import replace_struct

EMPTY = digest(b"")
SENT = digest(b"what a sent to b")
MEMBERS = tuple(Member(id=name, session=i + 1, agents=(f"w/{name}",)) for i, name in enumerate(("a", "b", "c")))


def snapshot(name: str) -> LocalSnapshot:
    """Three members, each sends to each; 7 items went from a to b: 4 were received, 3 are in flight."""
    others = [m.id for m in MEMBERS if m.id != name]

    def out(target):
        return OutgoingCut(target=target, sent=7, digest=SENT) if (name, target) == ("a", "b") else quiet_out(target)

    def quiet_out(target):
        return OutgoingCut(target=target, sent=0, digest=EMPTY)

    def incoming(source):
        if (source, name) == ("a", "b"):
            chunk = ChunkRef(digest=digest(b"chunk"), pack=digest(b"pack of b"), bytes=9)
            return IncomingCut(
                source=source, received=4, closed_at=7, digest=SENT, items=3, messages=3, chunks=(chunk,)
            )
        return IncomingCut(source=source, received=0, closed_at=0, digest=EMPTY, items=0, messages=0)

    field = FieldRef(name="x", shape="value", segments=((ChunkRef(digest=EMPTY, pack=digest(b"pack"), bytes=0),),))
    return LocalSnapshot(
        cluster="shop",
        participant=name,
        incarnation=1,
        session=next(m.session for m in MEMBERS if m.id == name),
        epoch=5,
        topology=2,
        agents=(AgentSnapshot(id=f"w/{name}", fields=(field,)),),
        outgoing=tuple(out(target) for target in others),
        incoming=tuple(incoming(source) for source in others),
    )


def objects(**changes) -> dict[str, LocalSnapshot]:
    found = {name: snapshot(name) for name in ("a", "b", "c")}
    for name, fields in changes.items():
        found[name] = replace_struct(found[name], **fields)
    return found


def request(found: dict[str, LocalSnapshot]) -> AssemblyRequest:
    return AssemblyRequest(
        cluster="shop",
        epoch=5,
        incarnation=1,
        started_at=1_790_000_000_000_000_000,
        policy="manual",
        previous=digest(b"manifest before"),
        topology=2,
        members=MEMBERS,
        snapshots=tuple((name, digest(encode_local_snapshot(found[name]))) for name in ("a", "b", "c")),
    )

"""A sealed epoch always ends: it is committed, or it is abandoned after its key in the store was taken."""

import pytest

from coordinator.leader.events import ForsakeManifest, ManifestFailed, ManifestForsaken, ManifestStored, Propose
from coordinator.ledger import Ledger
from protocol.epochs.digests import digest, manifest_key, snapshot_key
from protocol.epochs.documents import decode_manifest, sign_manifest
from protocol.epochs.tombstones import Tombstone, decode_tombstone, is_abandoned
from protocol.errors import ObjectConflict, ObjectMissing, StoreError
from protocol.ids import Instant
from protocol.limits import ABANDON_AFTER_NS
from protocol.storage.repair import put_manifest
from tests.support.fakes.coordinator_world import KEYS, MANUAL, RECOVERING, SECOND, cluster, replace_struct
from tests.support.fakes.epochs import plain_manifest

PATIENCE_S = ABANDON_AFTER_NS / SECOND


def orphaned(*, coordinators=3, **attributes):
    """An epoch is sealed, and its leader dies before the manifest is stored.

    The dead leader still has the manifest's bytes.
    """
    world = cluster("a", "b", coordinators=coordinators, **attributes)
    world.trigger()
    world.run(until=lambda: ("proposed", "seal") in world.trace)
    world.store_fails = "EIO: input/output error"
    world.run(until=lambda: world.state_of(1) == "sealed")
    dying = world.leader.machine._epochs.notes[1].assembled.manifest
    world.kill(world.coordinators[0])
    world.run(0.1)  # its put, which was under way, fails as well
    world.store_fails = ""
    return world, dying


def spoil(world, participant="a", data=b"{}"):
    key = snapshot_key(world.epoch(1).members[participant].snapshot)
    if data is None:
        world.store.delete(key)
    else:
        world.store.replace_for_test(key, data)
    return key


def next_leader(world):
    world.elect(world.coordinators[1])


def stone(world, epoch=1):
    return decode_tombstone(world.store.get(manifest_key(epoch), size_max=1 << 20))


# --- what cannot be finished
# --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("data", [b"{}", None], ids=["damaged", "gone"])
def test_sealed_epoch_whose_part_is_damaged_or_gone_is_abandoned_and_the_next_one_commits(data):
    """A sealed epoch loses its leader and one of its snapshots.

    The next leader retries for a while, and then writes a tombstone, so that the old leader cannot publish the manifest
    late.
    """
    world, _ = orphaned()
    key = spoil(world, data=data)
    next_leader(world)
    world.run(PATIENCE_S - 1)
    assert world.state_of(1) == "sealed", "what a read gets wrong for a moment is over sooner"
    request = world.trigger()
    assert world.answers[request]["code"] == "epoch-open"
    world.run(until=lambda: world.state_of(1) == "aborted", limit=5)
    record = world.epoch(1)
    assert record.abort.participant == "a"
    assert record.abort.phase == "manifest"
    assert key in record.abort.cause
    assert record.manifest == ""
    assert stone(world).epoch == 1
    assert stone(world).forsaken.startswith("b3:")
    world.trigger()
    world.run(until=lambda: world.state_of(2) == "committed")
    world.run(0.2)
    assert {name: p.ends for name, p in world.participants.items()} == {
        "a": {1: "aborted", 2: "committed"},
        "b": {1: "aborted", 2: "committed"},
    }
    manifest = decode_manifest(world.store.get(manifest_key(2), size_max=1 << 20))
    assert manifest.previous == "", "the chain continues from the newest epoch that has a manifest"


def test_put_of_the_previous_leader_that_comes_late_is_refused_forever():
    world, dying = orphaned()
    spoil(world)
    next_leader(world)
    world.run(until=lambda: world.state_of(1) == "aborted", limit=10)
    with pytest.raises(ObjectConflict, match="epoch 1 was abandoned"):
        put_manifest(world.store, manifest_key(1), dying)
    assert is_abandoned(world.store, 1)


@pytest.mark.parametrize("at", [1.0, PATIENCE_S - 0.01])
def test_put_of_the_previous_leader_that_comes_first_wins_and_the_epoch_commits(at):
    world, dying = orphaned()
    spoil(world)
    next_leader(world)
    world.run(at)
    put_manifest(world.store, manifest_key(1), dying)
    world.run(until=lambda: world.state_of(1) == "committed", limit=10)
    assert ("found", 1) in world.trace
    world.run(0.2)
    assert world.participants["a"].ends == {1: "committed"}


def test_leader_that_finds_a_tombstone_abandons_the_epoch_even_after_repair():
    """An earlier leader found damage that is repaired now. But the key is taken permanently."""
    world, _ = orphaned()
    good = world.store.get(spoil_key := snapshot_key(world.epoch(1).members["a"].snapshot), size_max=1 << 20)
    world.store.replace_for_test(spoil_key, b"{}")
    next_leader(world)
    world.proposal_faults["forsake"] = "lose"
    world.run(until=lambda: ("proposed", "forsake") in world.trace, limit=10)
    world.run(0.05)
    world.kill(world.coordinators[1])
    assert world.state_of(1) == "sealed"
    world.store.replace_for_test(spoil_key, good)
    world.restart(world.coordinators[0])
    world.elect(world.coordinators[2])
    world.run(until=lambda: world.state_of(1) == "aborted", limit=10)
    assert "was abandoned" in world.epoch(1).abort.cause


def test_foreign_manifest_aborts_only_its_own_epoch():
    world = cluster("a", "b")
    data = sign_manifest(plain_manifest(1, cluster="shop", participant="z"), KEYS)
    world.store.put(manifest_key(1), data)
    world.checked_through = 10**9  # the world's own rule asks for a tombstone
    world.trigger()
    world.run(until=lambda: world.state_of(1) == "aborted", limit=2)
    assert "different content" in world.epoch(1).abort.cause
    assert world.store.get(manifest_key(1), size_max=1 << 20) == data, "what is whole and somebody else's stays"
    world.trigger()
    world.run(until=lambda: world.state_of(2) == "committed")


def test_damaged_manifest_that_cannot_be_made_again_is_replaced_by_the_tombstone():
    world, dying = orphaned()
    world.store.put(manifest_key(1), dying[:-9])
    spoil(world)
    next_leader(world)
    world.run(until=lambda: world.state_of(1) == "aborted", limit=10)
    assert isinstance(stone(world), Tombstone)
    with pytest.raises(ObjectConflict):
        put_manifest(world.store, manifest_key(1), dying)


def test_tombstone_write_is_retried_until_the_store_answers():
    world, _ = orphaned()
    spoil(world)
    next_leader(world)
    world.run(PATIENCE_S)
    world.store_fails = "EIO: input/output error"
    world.run(20)
    assert world.state_of(1) == "sealed"
    assert not world.store_has(1)
    world.store_fails = ""
    world.run(until=lambda: world.state_of(1) == "aborted", limit=5)


def test_store_that_cannot_be_read_is_no_reason_to_abandon():
    world, _ = orphaned()
    world.store_fails = "EIO: input/output error"
    next_leader(world)
    world.run(60)
    assert world.state_of(1) == "sealed"
    world.store_fails = ""
    world.run(until=lambda: world.state_of(1) == "committed", limit=5)


def test_damage_repaired_in_time_does_not_abandon_the_epoch():
    world, _ = orphaned()
    key = snapshot_key(world.epoch(1).members["a"].snapshot)
    good = world.store.get(key, size_max=1 << 20)
    world.store.replace_for_test(key, b"{}")
    next_leader(world)
    world.run(PATIENCE_S - 1)
    world.store.replace_for_test(key, good)
    world.run(until=lambda: world.state_of(1) == "committed", limit=5)


def test_damage_seen_only_twice_is_not_final():
    world, _ = orphaned()
    key = snapshot_key(world.epoch(1).members["a"].snapshot)
    good = world.store.get(key, size_max=1 << 20)
    world.store.replace_for_test(key, b"{}")
    seen = lambda: world.trace.count(("assembled", 1, "CutRefused"))  # noqa: E731
    next_leader(world)
    world.run(until=lambda: seen() == 1)
    world.store_fails = "EIO: input/output error"
    world.run(2 * PATIENCE_S)
    world.store_fails = ""
    world.run(until=lambda: seen() == 2)
    world.store.replace_for_test(key, good)
    world.run(until=lambda: world.state_of(1) == "committed", limit=5)


def test_leader_that_dies_at_any_step_of_abandoning_leaves_it_to_the_next():
    for step in [("proposed", "forsake"), ("forsaken", 1)]:
        world, _ = orphaned()
        spoil(world)
        next_leader(world)
        world.run(until=lambda w=world, s=step: s in w.trace, limit=10)
        world.kill(world.coordinators[1])
        world.restart(world.coordinators[0])
        world.elect(world.coordinators[2])
        world.run(until=lambda w=world: w.state_of(1) == "aborted", limit=10)
        world.run(until=world.ready)
        world.trigger()
        world.run(until=lambda w=world: w.state_of(2) == "committed", limit=5)
        assert world.replicas_agree()


def test_lost_member_is_brought_back_after_a_sealed_epoch_was_abandoned():
    """A rollback waits for sealed epochs, and must not wait for ever."""
    world, _ = orphaned(policy=replace_struct(RECOVERING, deadline_ns=2 * SECOND))
    spoil(world)
    world.kill_participant("b")
    next_leader(world)
    world.run(until=lambda: ("proposed", "mark-lost") in world.trace)
    world.run(1)
    world.revive("b")
    world.run(until=lambda: world.running(2), limit=40)
    assert world.state_of(1) == "aborted"


# --- an operator's word
# -------------------------------------------------------------------------------------------------


def test_an_operator_can_immediately_abort_an_epoch_that_cannot_finish():
    world, _ = orphaned()
    spoil(world)
    next_leader(world)
    world.run(1)
    request = world.abort(1, reason="it is Friday")
    world.run(0.2)
    assert world.answers[request]["ok"]
    abort = world.epoch(1).abort
    assert abort.phase == "operator"
    assert abort.cause.startswith("it is Friday; it was sealed, and: ")
    assert stone(world).epoch == 1


def test_operator_cannot_end_a_sealed_epoch_that_nothing_is_wrong_with():
    world = cluster("a", "b")
    world.trigger()
    world.run(until=lambda: world.state_of(1) == "sealed")
    request = world.abort(1)
    assert world.answers[request]["code"] == "sealed"
    world.run(until=lambda: world.state_of(1) == "committed")


def test_operator_is_told_when_the_manifest_turns_out_to_be_there():
    world, dying = orphaned()
    spoil(world)
    next_leader(world)
    world.run(1)
    put_manifest(world.store, manifest_key(1), dying)
    request = world.abort(1)
    world.run(0.5)
    assert world.answers[request]["code"] == "sealed"
    assert world.state_of(1) == "committed"


def test_an_operators_abort_request_expires_when_the_store_recovers():
    """The operator is told that it did not work. Once the store works again, the epoch can commit."""
    world, _ = orphaned()
    world.store_fails = "EIO: input/output error"
    next_leader(world)
    world.run(1)
    request = world.abort(1)
    world.run(0.5)
    assert world.answers[request]["code"] == "store"
    world.store_fails = ""
    world.run(until=lambda: world.state_of(1) == "committed", limit=5)


def test_second_operator_replaces_the_first_and_both_are_answered():
    world, _ = orphaned()
    spoil(world)
    next_leader(world)
    world.run(1)
    first = world.abort(1)
    second = world.abort(1)
    world.run(0.5)
    assert world.answers[first]["code"] == "busy"
    assert world.answers[second]["ok"]


def test_operator_who_waits_when_leadership_is_lost_is_answered_as_unknown():
    world, _ = orphaned()
    spoil(world)
    next_leader(world)
    world.run(1)
    request = world.abort(1)
    world.elect(world.coordinators[2])
    world.run(0.1)
    assert world.answers[request]["code"] == "unknown-outcome"


def test_operator_who_asks_while_it_is_being_abandoned_is_answered_too():
    world, _ = orphaned()
    spoil(world)
    next_leader(world)
    world.run(until=lambda: ("proposed", "forsake") in world.trace, limit=10)
    request = world.abort(1)
    world.run(0.5)
    assert world.state_of(1) == "aborted"
    assert world.answers[request]["ok"]


# --- what it costs
# ------------------------------------------------------------------------------------------------------


def test_a_healthy_epoch_takes_no_extra_step():
    """The leader makes one put, and three entries besides the batches of reports.

    Forsaking costs nothing until it is needed.
    """
    world = cluster("a", "b")
    world.trigger()
    world.run(until=lambda: world.state_of(1) == "committed")
    of_leader = [
        operation
        for operation in world.store.operations
        if not operation[1].startswith("snapshots/") and operation[0] != "size"
    ]
    assert of_leader == [("put", manifest_key(1))]
    kinds = [event[1] for event in world.trace if event[0] == "proposed"]
    assert [kind for kind in kinds[kinds.index("start") :] if kind != "reports"] == ["start", "seal", "commit"]


# --- what people see
# ----------------------------------------------------------------------------------------------------


def test_why_reports_cause_and_remedy():
    world, _ = orphaned()
    spoil(world)
    next_leader(world)
    world.run(1)
    machine = world.leader.machine
    now = Instant(world.now)
    told = " ".join(machine.why(1, now)["sentences"])
    assert "expected digest" in told
    assert "`cleancut epoch abort 1`" in told
    assert "expected digest" in machine.live(now).last_error(1)
    assert machine.live(now).last_error(2) == ""


def test_the_manifest_of_an_abandoned_epoch_is_missing_and_not_corrupt():
    world, _ = orphaned()
    spoil(world)
    next_leader(world)
    world.run(until=lambda: world.state_of(1) == "aborted", limit=10)
    with pytest.raises(ObjectMissing, match="sealed and then aborted"):
        decode_manifest(world.store.get(manifest_key(1), size_max=1 << 20))


# --- several at once
# ----------------------------------------------------------------------------------------------------


def test_later_epoch_that_is_sealed_already_commits_behind_one_that_is_abandoned():
    """A full store leaves two epochs sealed. The leader dies, and a snapshot of the first is corrupted.

    The second is intact and must commit, although it names the first as its predecessor.
    """
    world = cluster("a", "b", policy=replace_struct(MANUAL, max_concurrent=2))

    def full(operation, key):
        if operation == "put" and key.startswith("epochs/"):
            raise StoreError("put", key, "no space left on device", errno_name="ENOSPC")

    world.store.before_operation = full
    world.trigger()
    world.run(until=lambda: ("proposed", "seal") in world.trace)
    world.trigger()
    world.run(until=lambda: world.ledger.epochs.get(2) and world.state_of(2) == "sealed", limit=5)
    assert world.state_of(1) == "sealed"
    world.kill(world.coordinators[0])
    world.run(0.1)
    world.store.before_operation = None
    spoil(world)
    next_leader(world)
    world.run(until=lambda: world.state_of(2) == "committed", limit=10)
    assert world.state_of(1) == "aborted"
    assert world.epoch(2).previous.startswith("b3:"), "sealed as it was, with the name of a manifest that never was"
    world.run(until=world.ready)
    world.trigger()
    world.run(until=lambda: world.ledger.epochs.get(3) and world.state_of(3) == "committed", limit=5)
    assert world.epoch(3).previous == world.epoch(2).manifest


# --- answers that are not this epoch's
# ----------------------------------------------------------------------------------


def test_store_result_for_another_manifest_abandons_nothing():
    world, _ = orphaned()
    spoil(world)
    next_leader(world)
    world.run(1)
    effects = world.leader.machine.step(ManifestForsaken(epoch=1, digest=digest(b"other")), Instant(world.now))
    assert not [effect for effect in effects if isinstance(effect, Propose)]
    effects = world.leader.machine.step(ManifestStored(epoch=1, digest=digest(b"other")), Instant(world.now))
    assert not [effect for effect in effects if isinstance(effect, Propose)]


@pytest.mark.parametrize("asked_again", [False, True])
def test_tombstone_result_from_an_earlier_leadership_still_aborts_the_epoch(asked_again):
    """The key is taken permanently, whichever leadership asked for it and why."""
    world, _ = orphaned()
    spoil(world)
    next_leader(world)
    world.run(1)
    carry_out = world.carry_out
    held = []
    world.carry_out = lambda at, effect: (
        held.append(effect) if isinstance(effect, ForsakeManifest) else carry_out(at, effect)
    )
    world.abort(1)
    world.elect(world.coordinators[1])
    world.run(1)
    if asked_again:
        world.abort(1)
        world.leader.feed(ManifestFailed(epoch=1, cause="EIO, of a put before that"))
    world.leader.feed(world._abandon_manifest(held[0]))
    world.run(0.5)
    assert world.state_of(1) == "aborted"
    assert world.epoch(1).abort.phase == "manifest"


def test_dump_of_a_ledger_that_abandoned_an_epoch_can_be_loaded():
    world, _ = orphaned()
    spoil(world)
    next_leader(world)
    world.run(until=lambda: world.state_of(1) == "aborted", limit=10)
    other = Ledger("shop")
    other.load(world.ledger.dump())
    assert other.digest() == world.ledger.digest()

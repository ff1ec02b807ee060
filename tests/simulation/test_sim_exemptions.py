"""What an oracle excuses is as narrow as its reason. The runs that need each exemption are in `regress/`."""

import asyncio
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from coordinator.leader import rollbacks
from participant.machine.events import LogSynced
from participant.runtime.execution import history as recording
from participant.runtime.persistence.disk.folder import WriterId
from protocol.calls import NO_REPLY
from protocol.epochs.digests import pack_key
from protocol.epochs.documents import agent_refs
from protocol.offline.reader import EpochReader
from protocol.system.folder import LOG_NAME
from simulations.options import PATIENT_NS, decode_run
from simulations.oracles.delivery import calls, keys
from simulations.oracles.delivery.cancels import Job
from simulations.oracles.delivery.mixed import MixedOracle
from simulations.oracles.delivery.replay import ReplayOracle
from simulations.oracles.liveness import _holds_within, require_all_members, require_commits
from simulations.oracles.recovery.placement import IncarnationStart
from simulations.oracles.recovery.turns import Turns
from simulations.run import run
from simulations.world.event_queue import MS, SECOND, World
from simulations.world.prng import stream
from simulations.world.probes import Probes
from simulations.world.storage.local_disk import LocalDisk, SimulatedFolder
from simulations.world.trace import Trace
from simulations.world.violations import Violation
from tests.simulation.small_cluster import running

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


def replay(name, *, other_seed=0):
    what = decode_run((Path(__file__).parent / "regress" / f"{name}.json").read_bytes())
    what.options.seed += other_seed
    return run(what)


# --- liveness ---------------------------------------------------------------------------------------------------------


def test_early_disk_failure_does_not_reset_the_wait():
    with running(recovery=True, turns=True) as cluster:
        disk = cluster.disk_of("p1").files(LOG_NAME)
        start = cluster.world.now
        disk.fail_next_sync = 5
        assert not _holds_within(cluster, 2 * SECOND, lambda: cluster.world.now > start + 3 * SECOND)
        assert not disk.fail_next_sync, "the fault has fired"


def test_no_operator_ends_a_wait_for_agents_whose_own_host_is_back(monkeypatch):
    place = rollbacks.place

    def waits_for_nothing(*arguments, anybody, **more):
        placement = place(*arguments, anybody=anybody, **more)
        return placement if anybody else placement._replace(missing={"p2": ("account/p2-0",)})

    with running(recovery=True, elsewhere=True, takeover_ns=PATIENT_NS) as cluster:
        require_commits(cluster, 1)
        cluster.heal()
        cluster.have_left["p2"] = None
        monkeypatch.setattr(rollbacks, "place", waits_for_nothing)
        assert cluster.crash_participant("p2", 100 * MS)
        with pytest.raises(Violation, match="not all are members"):
            require_all_members(cluster)


def test_a_participant_that_has_left_excuses_only_its_own_agents():
    with running(recovery=True, elsewhere=True) as cluster:
        cluster.have_left["p2"] = None
        cluster.processes["p2"].hosts = []
        require_all_members(cluster)
        cluster.processes["p1"].hosts = []
        with pytest.raises(Violation, match="account/p1-0 runs nowhere"):
            require_all_members(cluster)


# --- results of steps -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("events", "may_change"),
    [
        ("write see power", True),
        ("write replace see", True),
        ("write see", False),
        ("write see replace", False),
        ("write sync see power", False),
        ("write see sync power", False),
        ("write see call power", False),
        ("write replace see call", False),
        ("share write see power", False),
    ],
)
def test_a_result_may_change_only_if_it_never_became_durable_and_nothing_outside_depends_on_it(events, may_change):
    trace = Trace()
    disk = LocalDisk("p1", stream(0, "disk"), lambda *_: None)
    options = SimpleNamespace(seed=0, turns=True, elsewhere=False, database=False)
    world = World(trace, steps_max=100)
    folder = SimulatedFolder(disk)
    log = disk.files(LOG_NAME)
    cluster = SimpleNamespace(world=world, trace=trace, probes=Probes(), options=options, disk_of=lambda _: disk)
    process = SimpleNamespace(cluster=cluster, name="p1", now=0, alive=True, folder=folder)
    folder.take_over(WriterId(1, 1))
    log.create("segment", b"header")
    oracle = ReplayOracle(cluster)
    first, second = (oracle.begins(process, SimpleNamespace(closed=False), "job", "a step") for _ in range(2))
    happen = {
        "write": lambda: log.append("segment", b"result", 6),
        "sync": lambda: log.sync("segment"),
        "see": lambda: first.saw("a", "a", "a #1"),
        "call": lambda: oracle.reached_outside(first.so_far()),
        "power": disk.machine_stopped,
        "replace": lambda: SimulatedFolder(disk).take_over(WriterId(1, 2)),
        "share": lambda: setattr(options, "elsewhere", True),
    }
    for event in events.split():
        happen[event]()
    second.saw("a", "a", "a #2")
    if may_change:
        world.run(1)
    else:
        with pytest.raises(Violation, match="an earlier run got 'a #1'"):
            world.run(1)


# --- a process that was overtaken -------------------------------------------------------------------------------------


def test_the_log_of_a_process_that_was_overtaken_must_take_nothing(monkeypatch):
    check_resumed = Turns.check_resumed

    def and_is_not_fenced(turns, truth):
        check_resumed(turns, truth)
        if truth.superseded:
            truth._process.observer.log_flushed(1_000)
            truth._process.observer.event_arrives(LogSynced(1_000))

    monkeypatch.setattr(Turns, "check_resumed", and_is_not_fenced)
    # The oracle needs a process that is overtaken while it lives, which a hasty leader brings about.
    monkeypatch.setattr("coordinator.leader.leases.Leases._ends_with_connection", lambda *_: True)
    with running(recovery=True, turns=True) as cluster:
        world = cluster.world

        def session():
            return cluster.processes["p1"].truth.session

        # Freeze a restarted process after it has registered, and before it learns that it may continue.
        require_commits(cluster, 1)
        crashed = session()
        assert cluster.crash_participant("p1", 20 * MS)
        assert world.run(world.now + 5 * SECOND, lambda: session() > crashed)
        frozen = cluster.freeze_with_twin("p1")
        world.run(world.now + 5 * SECOND)
        frozen.resume()
        with pytest.raises(Violation, match="was overtaken") as violation:
            world.run(world.now + SECOND)
    assert violation.value.invariant == "I22"


# --- the history ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("damaged", ["disk", "segment"])
def test_a_damaged_disk_or_segment_excuses_only_the_records_that_were_in_it(monkeypatch, damaged):
    keep = recording.Recorder._buffer
    with running(recovery=True, turns=True, history=True) as cluster:
        require_commits(cluster, 1)
        if damaged == "disk":
            assert cluster.crash_participant("p1", 100 * MS)
            assert cluster.disk_of("p1").lose_all()
            require_all_members(cluster)
        else:
            assert cluster.store.spoil(next(cluster.store.now.list("history/")))
        require_commits(cluster, 1)
        cluster.oracles.turns.check_end()
        monkeypatch.setattr(
            recording.Recorder, "_buffer", lambda self, *turn: self._core.id == "p1" or keep(self, *turn)
        )
        require_commits(cluster, 2)
        with pytest.raises(Violation, match="the history of account/p1-0 lacks the standing turn"):
            cluster.oracles.turns.check_end()


@pytest.mark.parametrize("waits", [True, False])
def test_a_crash_may_take_records_only_if_their_epoch_has_waited_for_the_store(monkeypatch, waits):
    if not waits:
        monkeypatch.setattr(recording.Recorder, "wait_stored", lambda *_: asyncio.sleep(0))
    with running(recovery=True, history=True, history_refused=True) as cluster:
        require_commits(cluster, 1)
        assert cluster.crash_participant("p1", 100 * MS)
        require_all_members(cluster)
        cluster.options.history_refused = False
        monkeypatch.undo()
        require_commits(cluster, 1)
        with nullcontext() if waits else pytest.raises(Violation, match="account/p1-0 lacks the standing turn"):
            cluster.oracles.turns.check_end()


# --- replies, renames and cancellations -------------------------------------------------------------------------------


@pytest.mark.thorough(
    but=[
        "order-in-the-log-of-the-former-host-MixedOracle-_reply_may_be_undone-an answer is undone",
        "cancelled-during-a-handover-MixedOracle-_cancellation_follows_handover-after its cancellation",
    ]
)
@pytest.mark.parametrize(
    ("saved_run", "owner", "exemption", "violation"),
    [
        ("order-in-the-log-of-the-former-host", MixedOracle, "_reply_may_be_undone", "an answer is undone"),
        ("same-token-to-swapped-names", calls, "_shared_a_name", "were handled twice"),
        ("unfit-process-beside-a-stand-in", MixedOracle, "_cancellation_may_be_late", "after its cancellation"),
        ("cancelled-during-a-handover", MixedOracle, "_cancellation_follows_handover", "after its cancellation"),
        ("damaged-pack-of-old-replies", keys, "_only_copy_is_damaged", "lacks the reply"),
    ],
)
def test_a_saved_run_fails_without_its_exemption(monkeypatch, saved_run, owner, exemption, violation):
    with monkeypatch.context() as patch:
        patch.setattr(owner, exemption, lambda *_: False)
        # A change in the product's timing can shift the run, so its faults are also tried with the next seeds.
        offset = next((offset for offset in range(40) if violation in replay(saved_run, other_seed=offset).text), None)
    assert offset is not None, f"no run needs {exemption}: save one that does, or delete the exemption"
    outcome = replay(saved_run, other_seed=offset)
    assert outcome.ok, outcome.text


@pytest.mark.parametrize(
    ("injected", "readable", "in_memory", "excused"),
    [(True, False, False, True), (False, False, False, False), (True, True, False, False), (True, False, True, False)],
)
def test_a_reply_may_be_lost_only_if_a_fault_destroyed_its_only_copy(injected, readable, in_memory, excused):
    with running() as cluster:
        require_commits(cluster, 1)
        store = cluster.store
        snapshot = EpochReader.open(store.now, cluster.oracles.history.committed).snapshot("p1")
        block, *_ = agent_refs(snapshot.agents[0])  # the exemption does not decode the chunk
        pack = pack_key(block.pack)
        cluster.limits.reply_block_bytes = 262_144 if in_memory else 1
        if injected:
            store.spoiled.note(pack, store.now.find(pack))
        if not readable:
            store.objects.delete(pack)
        assert keys._only_copy_is_damaged(cluster, block) == excused

        # Few seeds have a caller that repeats its key after the damage, so this caller is written out.
        oracle = keys.KeyOracle(lifetime_ns=60 * SECOND)
        call = cluster.world.now
        oracle._served[call] = (b"message", b"reply")
        oracle._blocks[oracle._served[call]] = block
        oracle.replied(cluster, call, SimpleNamespace(state=NO_REPLY, answer=None), incarnation=1, now=call)
        with nullcontext() if excused else pytest.raises(Violation, match="is gone"):
            oracle.raise_deferred()


@pytest.mark.parametrize(
    ("turns", "epoch_has_reply", "excused"), [(True, False, True), (True, True, False), (False, False, False)]
)
def test_a_rollback_excuses_only_logged_replies_after_its_cut(turns, epoch_has_reply, excused):
    with running(recovery=True, turns=turns) as cluster:
        require_commits(cluster, 1)
        oracle = MixedOracle(cluster)
        oracle.cancels.jobs["job"] = Job("account/p1-0", cleans_up=False, commits=False)
        oracle.replied(cluster.processes["p1"], "job", msgspec.msgpack.encode("done"))
        if epoch_has_reply:
            require_commits(cluster, 1)
        history = cluster.oracles.history
        cluster.placements.begun[history.incarnation + 1] = IncarnationStart(history.committed, {}, ())
        with nullcontext() if excused else pytest.raises(Violation, match="an answer is undone"):
            oracle.check_end({}, {})


@pytest.mark.parametrize(
    ("agents", "excused"),
    [("a b", True), ("a e", True), ("a a", False), ("a c", False), ("a x", False), ("x y", False)],
)
def test_swapped_names_excuse_only_the_agents_that_shared_them(agents, excused):
    with running() as cluster:
        cluster.placements.begun[2] = IncarnationStart(1, {"a": "b", "b": "a", "c": "d", "d": "c"}, ())
        cluster.placements.begun[3] = IncarnationStart(2, {"b": "e"}, ())
        assert calls._shared_a_name(cluster, agents.split()) == excused


@pytest.mark.parametrize(
    ("host", "incarnation", "has_refunded", "excused"),
    [("p2", 2, False, True), ("p1", 2, False, False), ("p2", 1, False, False), ("p2", 2, True, False)],
)
def test_a_cancellation_may_be_late_only_at_another_host_after_a_rollback(host, incarnation, has_refunded, excused):
    first = SimpleNamespace(name="p1", truth=SimpleNamespace(incarnation=1))
    second = SimpleNamespace(name=host, truth=SimpleNamespace(incarnation=incarnation))
    with running(recovery=True) as cluster:
        oracle = MixedOracle(cluster)
        oracle.cancels.jobs["job"] = Job("desk/p1", cleans_up=True, commits=False)
        oracle.job_begins(first, "job", 1, "a handler")
        oracle.cancellation_acknowledged(first, "job")
        if has_refunded:
            oracle.effect("job/tidy refund", "step id")
        assert oracle.job_begins(second, "job", 1, "a handler").late != excused


@pytest.mark.parametrize(
    ("host", "in_handover", "excused"), [("p2", True, True), ("p1", True, False), ("p2", False, False)]
)
def test_a_cancellation_may_follow_only_an_agent_that_was_being_handed_over(host, in_handover, excused):
    first, second = (SimpleNamespace(name=name, truth=SimpleNamespace(incarnation=1)) for name in ("p1", host))
    with running(recovery=True) as cluster:
        oracle = MixedOracle(cluster)
        oracle.cancels.jobs["job"] = Job("desk/p1", cleans_up=False, commits=False)
        oracle.cancellation_acknowledged(first, "job", in_handover=in_handover)
        assert oracle.job_begins(second, "job", 1, "a handler").late != excused

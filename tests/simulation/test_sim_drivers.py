"""The asyncio drivers in seeded worlds: they get the random limits, and survive the faults that aim at them."""

import asyncio
import io
import threading

import pytest

from participant import Agent, Participant
from participant.runtime.shared import resources as parts_module
from protocol.errors import StoreError
from protocol.storage import MemoryStore
from simulations.cluster.limits import Limits
from simulations.options import Fault, Options, Run
from simulations.run import run
from simulations.world.event_queue import MS, SECOND

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


@pytest.mark.parametrize(
    ("limit", "event"), [({"frame_bytes": 1}, "FrameArrived"), ({"piece_bytes": 7, "pack_bytes": 1}, "pack.after_put")]
)
def test_the_drivers_have_the_limits_of_the_options(limit, event):
    def count(**changes):
        trace = io.StringIO()
        options = Options(seed=1, nodes=2, coordinators=1, faults_ns=2 * SECOND, store_ns=MS, burst=8, **changes)
        outcome = run(Run(options=options, faults=[]), trace_file=trace)
        assert outcome.ok, outcome.text
        return outcome.probes.get(event) or trace.getvalue().count(event)

    assert count(**limit) > 2 * count()


def test_a_participant_that_is_pointed_to_a_wrong_leader_finds_the_right_one():
    faults = [Fault(kind="log-stale", for_ns=3 * SECOND, rate=800)]
    outcome = run(Run(options=Options(seed=1, nodes=2, tick_ns=SECOND, faults_ns=3 * SECOND), faults=faults))
    assert outcome.ok, outcome.text
    assert outcome.probes["log.stale_hint"]


def hangs_at(point: str, *, mutant: str = "", **options: object) -> Run:
    """A small world in which the store hangs just when a driver turns to it, twice; a thread may never come back."""
    stuck = [Fault(kind="store-stuck", at_ns=2 * SECOND, for_ns=SECOND, point=point, nth=nth) for nth in (2, 3)]
    given = {"seed": 8, "nodes": 2, "coordinators": 1, "faults_ns": 8 * SECOND, "interval_ns": 300 * MS, **options}
    return Run(options=Options(mutant=mutant, **given), faults=stuck)


def test_a_manifest_whose_put_hangs_forever_is_written_by_another_attempt():
    assert 2 * Limits(Options(seed=8)).store_seconds < 60, "a seed whose leader is not that patient"
    outcome = run(hangs_at("seal.applied"))
    assert outcome.ok, outcome.text
    assert outcome.probes["driver.thread_lost"]
    caught = run(hangs_at("seal.applied", mutant="store-awaited"))
    assert caught.kind == "liveness", caught.text
    assert caught.invariant == "L1", caught.text


def test_an_upload_that_hangs_costs_its_epoch_and_no_later_one():
    outcome = run(hangs_at("local.encoded", deadline_ns=SECOND))
    assert outcome.ok, outcome.text
    assert outcome.probes["store.hung"]
    assert outcome.aborts
    assert outcome.commits


def test_drivers_that_are_told_to_end_leave_nothing_behind():
    """Tasks are cancelled in the middle of an epoch; the next process starts with none of them."""
    told = [Fault(kind="stop", at_ns=(2 + at) * SECOND, who=f"p{1 + at % 2}") for at in range(4)]
    told += [Fault(kind="stop-coordinator", at_ns=2500 * MS + at * SECOND) for at in range(4)]
    options = Options(seed=1, nodes=2, faults_ns=8 * SECOND, interval_ns=200 * MS)
    outcome = run(Run(options=options, faults=told))
    assert outcome.ok, outcome.text
    assert outcome.fired == {"stop": 4, "stop-coordinator": 4}


def test_a_connection_that_only_the_participant_knows_to_be_lost_is_replaced():
    lost = [Fault(kind="half-open-control", at_ns=at * SECOND, who="p1") for at in (2, 5)]
    options = Options(seed=1, nodes=2, coordinators=1, faults_ns=8 * SECOND)
    outcome = run(Run(options=options, faults=lost))
    assert outcome.ok, outcome.text
    assert outcome.probes["control.half_gone"] == 2


def test_control_protocol_violation_closes_only_the_offending_connection():
    """Silence, garbage, another one's session or name, two registrations: with a token that is right."""
    faults = [Fault(kind="stranger", at_ns=2 * SECOND + at * 100 * MS, who=f"p{1 + at % 3}") for at in range(30)]
    outcome = run(Run(options=Options(seed=5, nodes=3, faults_ns=8 * SECOND), faults=faults))
    assert outcome.ok, outcome.text
    assert {"hub.handshake", "hub.malformed", "hub.foreign_session", "hub.refused"} <= outcome.probes.keys()


def test_a_participant_that_reads_no_commands_loses_its_connection_and_comes_back():
    """It is stopped while an operator starts and aborts epochs; what waits for it is bounded (`WAITING_BYTES_MAX`)."""
    options = Options(seed=4, nodes=2, coordinators=1, faults_ns=8 * SECOND, deadline_ns=8 * SECOND)
    limits = Limits(options)
    assert limits.waiting_bytes == 4096, "a seed with little room"
    assert limits.window == 256, "a seed with little room"
    begin = 3 * SECOND
    step = 45 * MS
    faults = [Fault(kind="pause", at_ns=begin, for_ns=2800 * MS, who="p1")]
    faults += [Fault(kind="trigger", at_ns=begin + at * step) for at in range(60)]
    faults += [Fault(kind="abort", at_ns=begin + at * step + 30 * MS) for at in range(60)]
    outcome = run(Run(options=options, faults=faults))
    assert outcome.ok, outcome.text
    assert outcome.probes["hub.too_slow"]


class Idle(Agent, kind="idle"):
    pass


class HangingStore(MemoryStore):
    def __init__(self, go_on):
        super().__init__("shop")
        self._go_on = go_on

    def get(self, key, *, size_max):
        self._go_on.wait()
        return super().get(key, size_max=size_max)

    def put(self, key, data):
        self._go_on.wait()
        return super().put(key, data)


async def test_a_participant_whose_store_hangs_at_the_start_says_so(monkeypatch):
    """Or it would be neither there nor gone, for ever and without a word."""
    monkeypatch.setattr(parts_module, "STORE_SECONDS_MAX", 0.05)
    go_on = threading.Event()
    participant = Participant(
        Idle("a"),
        id="p1",
        cluster="shop",
        transport="memory",
        store=HangingStore(go_on),
        secret=bytes(range(32)),
        coordinators=["127.0.0.1:1"],
    )
    try:
        with pytest.raises(StoreError, match="did not answer within"):
            async with asyncio.timeout(10), participant:
                pass
    finally:
        go_on.set()

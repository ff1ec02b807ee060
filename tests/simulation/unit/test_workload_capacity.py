"""What the channels of simulated worlds carry, and what the agents there say."""

import pytest

from participant.snapshots.packing import PIECE_BYTES
from protocol.limits import CHANNEL_WINDOW_BYTES, MIB
from simulations.cluster.cluster import SimulatedCluster
from simulations.faults.swarm import generate_options, generate_swarm_run
from simulations.options import Options
from simulations.run import run
from simulations.sweeps.seeds import generate_run
from simulations.workloads.capacity import (
    GENERATED_LOAD_MAX,
    LOAD_MAX,
    captured_ns,
    drained_ns,
    frame_trip_ns,
    load,
    round_trip_ns,
    slow_down,
)
from simulations.workloads.catalog import kind_of, workload_of
from simulations.world.event_queue import MS, SECOND
from simulations.world.topologies import targets_of
from simulations.world.trace import Trace


def options_of(**changes):
    return Options(seed=5, **{"latency_ns": 3 * MS, "jitter_ns": MS, "turn_ns": 1000, "tick_ns": 100 * MS, **changes})


def played(options, seconds):
    """A world without faults, and how many messages its busiest channel was given and has brought."""
    cluster = SimulatedCluster(options, Trace(), workload_of)
    with cluster.patched_environment():
        cluster.boot()
        assert cluster.world.run(10 * SECOND, until=cluster.all_members)
        cluster.world.run(cluster.world.now + seconds * SECOND)
        streams = [stream for process in cluster.processes.values() for stream in process.truth.incoming.values()]
    return max((len(stream.sent), stream.delivered) for stream in streams)


@pytest.mark.parametrize("seed", [2005881, 2006150, 2007995, 2010833, 2014828, 2018814, 2019594, 2092149])
def test_generated_traffic_stays_within_narrow_channel_capacity(seed):
    """Each of these seeds had random agents that say more."""
    assert 0 < load(generate_swarm_run(seed).options) <= GENERATED_LOAD_MAX + 0.001


def test_narrow_channels_are_still_generated_and_wide_ones_do_not_throttle():
    narrow = 0
    for seed in range(600):
        options = generate_options(seed)
        narrow += options.window_bytes == 1
        assert load(options) <= GENERATED_LOAD_MAX + 0.001
        if options.window_bytes == CHANNEL_WINDOW_BYTES and max(options.reorder_bytes, options.frame_bytes) > MIB // 8:
            assert load(options) < 0.01
    assert narrow >= 5


@pytest.mark.thorough(but=["bank-mesh"])
@pytest.mark.parametrize("topology", ["line", "mesh", "star", "one-way", "isolated"])
@pytest.mark.parametrize("workload", ["bank", "pipeline", "growth"])
def test_actual_traffic_is_close_to_the_estimate(workload, topology):
    options = options_of(workload=workload, topology=topology, nodes=3)
    given, _ = played(options, 12)
    computed = kind_of(options).messages_per_tick(options, targets_of(options)) * 12 * SECOND / options.tick_ns
    assert 0.6 * computed < given < 1.4 * computed


@pytest.mark.thorough(but=["3000000-1000000"])
@pytest.mark.parametrize("turn_ns", [1000, MS])
@pytest.mark.parametrize("jitter_ns", [10_000, 3 * MS])
def test_a_window_of_one_frame_carries_at_least_what_is_computed(turn_ns, jitter_ns):
    options = options_of(
        nodes=2, turn_ns=turn_ns, jitter_ns=jitter_ns, window_bytes=1, frame_bytes=64, tick_ns=50 * MS, burst=8
    )
    assert load(options) > 1
    given, brought = played(options, 6)
    assert given > brought + 100, "there is a queue all the time"
    assert brought * frame_trip_ns(options) > 0.9 * 6 * SECOND
    assert brought * frame_trip_ns(options) < 2.5 * 6 * SECOND


@pytest.mark.thorough(but=["20000000"])
@pytest.mark.parametrize("store_ns", [MS, 5 * MS, 20 * MS])
def test_the_estimate_includes_the_syncs_that_an_acknowledgement_waits_for(store_ns):
    narrow = {"nodes": 2, "window_bytes": 1, "frame_bytes": 64, "tick_ns": 20 * MS, "burst": 8}
    options = options_of(turns=True, recovery=True, store_ns=store_ns, **narrow)
    given, brought = played(options, 6)
    assert given > brought + 100, "there is a queue all the time"
    assert 0.9 * 6 * SECOND < brought * frame_trip_ns(options) < 2.5 * 6 * SECOND


def test_epochs_commit_in_a_generated_star_with_turn_logs_and_a_window_of_one_frame():
    spec = generate_run(1083291623211154)
    options = spec.options
    assert (options.topology, options.turns, options.window_bytes) == ("star", True, 1)
    assert load(options) <= LOAD_MAX, "otherwise no commit would be required under load"
    outcome = run(spec)
    assert outcome.ok, outcome.text


def test_slower_agents_match_the_load_of_generated_worlds():
    options = options_of(nodes=2, window_bytes=1, frame_bytes=1, tick_ns=20 * MS)
    assert load(options) > LOAD_MAX
    slow_down(options)
    assert load(options) == pytest.approx(GENERATED_LOAD_MAX, rel=0.01)
    before = options.tick_ns
    slow_down(options)
    assert options.tick_ns == pytest.approx(before, rel=0.01)


def test_a_queue_takes_one_round_trip_per_message_and_longer_under_more_traffic():
    narrow = {"nodes": 2, "window_bytes": 1, "tick_ns": 200 * MS}
    quiet = options_of(workload="ring", **narrow)
    busy = options_of(workload="pipeline", burst=3, **narrow)
    assert drained_ns(quiet, 100) == 100 * round_trip_ns(quiet)
    assert drained_ns(busy, 100) == pytest.approx(100 * round_trip_ns(busy) / (1 - load(busy)))
    assert drained_ns(busy, 0) == 0
    flooded = options_of(workload="pipeline", burst=100, **narrow)
    assert load(flooded) > 1
    assert drained_ns(flooded, 100) == 100 * round_trip_ns(flooded), "asked for once they are at rest"


def test_a_channel_that_keeps_nothing_behind_a_gap_is_as_narrow_as_a_window_of_one_frame():
    busy = {"workload": "pipeline", "nodes": 2, "burst": 100, "frame_bytes": 1}
    assert load(options_of(**busy)) < LOAD_MAX
    assert load(options_of(reorder_bytes=1, **busy)) == load(options_of(window_bytes=1, **busy)) > LOAD_MAX


def test_a_mailbox_is_captured_piece_by_piece_and_never_in_more_pieces_than_messages():
    def captured(**changes):
        return captured_ns(options_of(**{"piece_bytes": 1, "slice_steps": 1, **changes}), 2400)

    assert captured() == captured(piece_bytes=7) == 2400 * 7 * 1000
    assert captured(slice_steps=6) == 2400 * 2 * 1000
    assert captured(turn_ns=MS) > 10 * SECOND, "turns go on"
    assert captured(piece_bytes=PIECE_BYTES) < 10 * MS
    assert captured(pack_bytes=1) - captured() == 2400 * 2 * options_of().store_ns, "each piece is a put"

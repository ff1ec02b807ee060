"""Estimates whether a run's channels can carry its traffic, and how long a marker is delayed.

A marker queues behind earlier messages, so an epoch lasts as long as the longest channel backlog. If that exceeds the
deadline, the epoch aborts and names the channel. With a one-frame window, each frame waits for the previous one's
acknowledgement. If agents send faster than that, the backlog grows without bound and no implementation could commit an
epoch. The same happens after a lost frame if the receiver cannot buffer later ones. Liveness checks must not require
commits in such runs.

A mailbox that grew while its agent was unavailable is similar: if each message is stored as a separate piece, capturing
it can take longer than the deadline.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from simulations.workloads.catalog import kind_of
from simulations.world.topologies import targets_of

if TYPE_CHECKING:
    from simulations.options import Options

GENERATED_LOAD_MAX: Final = 0.5
"""Maximum load in generated runs. At this load, a backlog drains in the same time as it took to build up."""
LOAD_MAX: Final = 0.75
"""Above this load, long queues arise by chance alone, so commits are required only while agents are idle."""
_CLOCK_READS: Final = 6
"""Clock reads between receiving a frame and sending the next (a turn or two). Each costs `Options.turn_ns`."""
_SYNCS: Final = 2
"""Syncs of a turn log that an acknowledgement waits for: the one in progress, and the next, which has the frame."""


def _write_ns(options: Options) -> int:
    """Average time of a put or a sync. The occasional slow one doubles it."""
    return 2 * options.store_ns


def round_trip_ns(options: Options) -> int:
    """Time from a frame to the next one, which must wait for its acknowledgement."""
    logging_ns = _SYNCS * _write_ns(options) if options.turns else 0
    return 2 * (options.latency_ns + options.jitter_ns + _CLOCK_READS * options.turn_ns) + logging_ns


def frame_trip_ns(options: Options) -> float:
    """Longest time that a channel needs for each message of a long queue."""
    # After a lost frame the receiver keeps only what fits its buffer. The rest is resent, one frame per round trip.
    window = min(options.window_bytes, max(options.reorder_bytes, options.frame_bytes))
    return round_trip_ns(options) / max(1, window // kind_of(options).item_bytes)


def load(options: Options) -> float:
    """Return the utilization of the busiest channel while agents work. At 1 or more its queue grows without bound."""
    return kind_of(options).messages_per_tick(options, targets_of(options)) * frame_trip_ns(options) / options.tick_ns


def slow_down(options: Options) -> None:
    """Lengthen the agents' tick until the load is at most `GENERATED_LOAD_MAX`. Channel windows are unchanged."""
    options.tick_ns = max(options.tick_ns, int(options.tick_ns * load(options) / GENERATED_LOAD_MAX))


def drained_ns(options: Options, queued: int) -> int:
    """Longest time until the queue of one channel is gone, while agents continue to send.

    Args:
        options: Options of a run whose `load` is at most `LOAD_MAX`, or whose agents are idle.
        queued: Number of messages in the queue.
    """
    busy = load(options)
    return int(queued * frame_trip_ns(options) / (1 - busy if busy <= LOAD_MAX else 1))


def captured_ns(options: Options, messages: int) -> int:
    """Longest time that the capture and upload of one mailbox take while turns run between the slices.

    Args:
        options: Options of the run. Its snapshot pieces may be as small as one message.
        messages: Number of messages in the mailbox.
    """
    size = messages * kind_of(options).item_bytes
    pieces = min(messages, size // options.piece_bytes)
    packs = min(pieces, size // options.pack_bytes)
    encoding_ns = pieces * options.turn_ns * (options.slice_steps + _CLOCK_READS) // options.slice_steps
    return encoding_ns + packs * _write_ns(options)  # a slow put holds up those behind it

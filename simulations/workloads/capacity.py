"""Computes from the options whether channels can carry what agents send, and how long a marker takes.

A marker waits behind earlier messages. So an epoch lasts as long as the longest queue of a channel, and if that is longer than the
deadline, the epoch aborts and names the channel. With a window of one frame, each frame waits for the acknowledgement of the last
one. If agents send more than such a channel can carry, its queue grows for ever and no epoch commits, whatever the product does. The
same happens after a loss if the receiver keeps nothing that arrives behind the gap. Worlds must therefore not demand commits then.

A mailbox that has grown while its agent was away is similar. If each message is a piece of its own, the capture can take longer
than the deadline.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from simulations.workloads.catalog import kind_of
from simulations.world.topologies import targets_of

if TYPE_CHECKING:
    from simulations.options import Options

DRAWN_LOAD_MAX: Final = 0.5
"""Greatest load in drawn worlds. A queue that has grown while a participant was away is gone after the same time again."""
LOAD_MAX: Final = 0.75
"""With a greater load queues are long by chance alone. Then commits are demanded only while agents are at rest."""
_LOOKS: Final = 6
"""How often the clock is read, for `Options.turn_ns` each, between a frame that arrives and the frames that leave: a turn or two."""


def round_trip_ns(options: Options) -> int:
    """Time from a frame to the next one, which must wait for its acknowledgement."""
    return 2 * (options.latency_ns + options.jitter_ns + _LOOKS * options.turn_ns)


def frame_trip_ns(options: Options) -> float:
    """Longest time that a channel needs for each message of a long queue."""
    # Behind a gap the receiver keeps only what has room. The rest is sent again, one frame for each round trip.
    window = min(options.window_bytes, max(options.reorder_bytes, options.frame_bytes))
    return round_trip_ns(options) / max(1, window // kind_of(options).item_bytes)


def load(options: Options) -> float:
    """Share of time for which the busiest channel is in use while agents work. From 1 on its queue grows for ever."""
    return kind_of(options).says(options, targets_of(options)) * frame_trip_ns(options) / options.tick_ns


def slow_down(options: Options) -> None:
    """Make the agents' ticks longer if the load is greater than `LOAD_MAX`. The channels' windows stay as they were drawn."""
    options.tick_ns = max(options.tick_ns, int(options.tick_ns * load(options) / DRAWN_LOAD_MAX))


def drained_ns(options: Options, queued: int) -> int:
    """Longest time until the queue of one channel is gone, while agents continue to send.

    Args:
        options: Options of a world with a `load` of at most `LOAD_MAX`, or of one whose agents are at rest.
        queued: Number of messages in the queue.
    """
    busy = load(options)
    return int(queued * frame_trip_ns(options) / (1 - busy if busy <= LOAD_MAX else 1))


def captured_ns(options: Options, messages: int) -> int:
    """Longest time that the capture and upload of one mailbox take while turns run between the slices.

    Args:
        options: Options of the world. Its pieces may be as small as a message.
        messages: Number of messages in the mailbox.
    """
    size = messages * kind_of(options).item_bytes
    pieces = min(messages, size // options.piece_bytes)
    packs = min(pieces, size // options.pack_bytes)
    # A put takes twice `store_ns` on average, and a slow one holds up those behind it.
    return (
        pieces * options.turn_ns * (options.slice_steps + _LOOKS) // options.slice_steps + packs * 2 * options.store_ns
    )

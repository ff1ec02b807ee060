"""Discovers an MQTT broker's maximum message size.

Most brokers advertise their limit on connect. Others silently drop larger messages, or disconnect. So when a frame is
retransmitted, a probe of the same size is published to the participant's own topic, followed by a tiny end marker.
If only the marker comes back, or the connection closes, the limit is set to half the probe's size.
"""

from __future__ import annotations

import logging
import math
from time import monotonic
from typing import Final

from participant.runtime.network.transports.large_frames import UNFRAGMENTED_BYTES_MAX
from protocol.channels.frames import items_of
from protocol.limits import KIB
from protocol.system.slow_links import seconds_for

log = logging.getLogger("cleancut.participant.mqtt")

SMALL_BYTES: Final = KIB
"""Every broker is assumed to accept this size."""
_OVERHEAD_BYTES: Final = 256
"""MQTT's header and the longest topic."""
_END: Final = b"end"
_PROBE_SECONDS: Final = 10.0
_KEEP_SECONDS: Final = 600.0
"""A lowered size holds this long. The probe may have been lost for another reason."""


class PacketSize:
    """The limit of one broker, over all connections to it."""

    def __init__(self, broker: str) -> None:
        self._broker = broker
        self._advertised = self._lowered = UNFRAGMENTED_BYTES_MAX
        self._lowered_until = self._probe_until = -math.inf
        self._probe = 0
        self._unprobed = 0
        """The largest frame that was repeated while another probe was in progress."""
        self._proved = SMALL_BYTES
        self._newest: dict[str, tuple[int, ...]] = {}
        self._warned = False

    @property
    def payload_max(self) -> int:
        """The largest payload to send now."""
        return min(self._advertised, self._lowered) if monotonic() < self._lowered_until else self._advertised

    def connected(self, packet_bytes: int | None) -> None:
        """Record a new connection and the Maximum Packet Size that the broker advertised."""
        self._proved = SMALL_BYTES
        self._advertised = UNFRAGMENTED_BYTES_MAX
        if packet_bytes:
            self._advertised = min(UNFRAGMENTED_BYTES_MAX, max(packet_bytes - _OVERHEAD_BYTES, packet_bytes // 2))

    def probe_for(self, peer: str, frame: bytes) -> tuple[bytes, ...]:
        """Return the probe payloads, if any, to publish to our own topic before this frame."""
        size = min(len(frame), self.payload_max)
        if size <= self._proved or (items := items_of(frame)) is None:
            return ()
        if items > self._newest.get(peer, ()):
            self._newest[peer] = items
            return ()
        if monotonic() < self._probe_until:
            self._unprobed = max(self._unprobed, size)
            return ()
        # Otherwise each new connection would probe the same small frame, and be closed for a larger one behind it.
        size = min(max(size, self._unprobed), self.payload_max)
        self._unprobed = 0
        self._probe = size
        self._probe_until = monotonic() + _PROBE_SECONDS + 2 * seconds_for(size)
        return bytes(size), _END

    def came_back(self, payload: bytes) -> bool:
        """A payload has arrived on the own topic. Returns whether the size was lowered."""
        self._proved = max(self._proved, len(payload))
        return payload == _END and self.end_probe()

    def end_probe(self) -> bool:
        """Finish the current probe, lowering the limit if it was lost. Returns whether it was."""
        lost = monotonic() < self._probe_until and self._probe > self._proved
        self._probe_until = -math.inf
        if lost:
            self._lowered = max(SMALL_BYTES, self._probe // 2)
            self._lowered_until = monotonic() + _KEEP_SECONDS
            log.log(
                logging.INFO if self._warned else logging.WARNING,
                "the MQTT broker %s drops messages of %d bytes but advertises no limit; smaller pieces are sent. "
                "In mosquitto, set max_packet_size in place of message_size_limit",
                self._broker,
                self._probe,
            )
            self._warned = True
        return lost

    def forget(self, peer: str) -> None:
        """This peer has left."""
        self._newest.pop(peer, None)

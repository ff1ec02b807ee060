"""Finding the limit of a broker that closes the connection for a large message."""

from participant.runtime.network.transports import packet_size

LIMIT = 30_000


def test_a_small_frame_in_front_does_not_hide_the_limit(monkeypatch):
    monkeypatch.setattr(packet_size, "items_of", lambda frame: (len(frame),))
    size = packet_size.PacketSize("broker")
    for _ in range(5):
        size.connected(None)
        probes = [probe for length in (16_000, 80_000) for probe in size.probe_for("peer", bytes(length))]
        for probe in probes:
            if len(probe) > LIMIT:
                break
            size.came_back(probe)
        size.end_probe()
    assert size.payload_max == 20_000

"""Checks encrypted (sealed) channels by observing frames before encryption, on the wire and after decryption (P13).

No body may appear on the wire in plaintext, and no process may reuse a nonce. A frame may be accepted only if the
participant in its header sealed exactly these bytes for this process. A repeated frame is still genuine; invariant I6
covers its deduplication.

During the fault phase, simulated participants also forge frames: one seals another's frame with its own key and sends
it to that frame's target.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from protocol.channels.addresses import key_of
from protocol.channels.frames import HEADER_BYTES, MAC_BYTES
from simulations.world.prng import stream
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess

FORGE_ONE_IN: Final = 40
_NONCE_BYTES: Final = 12
_MATCH_BYTES_MIN: Final = 12
"""Minimum length of a plaintext match that cannot occur in ciphertext by chance."""


class _Sealed(NamedTuple):
    plain: bytes
    key: bytes
    """The recipient's public key."""


class Seals:
    """The sealed frames of one cluster."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._random = stream(cluster.options.seed, "seals")
        self._genuine: dict[bytes, _Sealed] = {}
        """Ciphertext -> the genuine frame."""
        self._newest: dict[str, tuple[str, bytes]] = {}
        """Target -> the source of the newest frame for it, and that frame."""

    def watch(self, process: ParticipantProcess, wire: Any) -> None:  # noqa: ANN401 - a SealedTransport, whose methods are replaced
        """Intercept both sides of a process's `SealedTransport`. Its sink must already be set."""
        probe, sink, seal, unseal = self._cluster.probes.hit, wire._sink, wire.send, wire.frame_received  # noqa: SLF001 - not exposed publicly
        key = key_of(wire.address)
        opened = list[bytes]()
        nonces: set[bytes] = set()

        def fail(text: str) -> None:
            process.loop.fail(Violation("P13", f"{process.name} {text}"))

        def send(peer: str, frame: bytes) -> bool:
            if not seal(peer, frame):
                return False
            sealed = wire.inner.sent
            body = HEADER_BYTES + len(process.name) + len(peer)
            if len(clear := frame[body:-MAC_BYTES][:64]) >= _MATCH_BYTES_MIN and clear in sealed:
                fail(f"sends a frame to {peer} in the clear")
            if (nonce := sealed[body : body + _NONCE_BYTES]) in nonces:
                fail(f"uses nonce {nonce.hex()} twice")
            nonces.add(nonce)
            self._genuine[sealed] = _Sealed(frame, key_of(wire._peers[peer]))  # noqa: SLF001 - as above
            source, other = self._newest.get(peer, (process.name, b""))
            self._newest[peer] = process.name, frame
            if source != process.name and not self._cluster.healing and self._random.chance(1, FORGE_ONE_IN):
                probe("sealed.in_the_name_of_another")
                seal(peer, other)
            return True

        def frame_received(sealed: bytes) -> None:
            unseal(sealed)
            genuine = self._genuine.get(sealed)
            if not opened:
                probe("sealed.forgery_refused" if genuine is None else "sealed.without_its_key")
            elif genuine != (frame := opened.pop(), key):
                fail(f"opens a frame that the participant in its header has not sealed for it: {frame[:96]!r}")
            else:
                sink.frame_received(frame)

        wire.send = send
        wire.frame_received = frame_received
        wire._sink = SimpleNamespace(  # noqa: SLF001 - as above
            frame_received=opened.append, peer_connected=sink.peer_connected, peer_disconnected=sink.peer_disconnected
        )

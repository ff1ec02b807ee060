"""Encrypts the frames of any transport, with keys that only the two ends of a channel have.

Each process generates an X25519 key that never leaves its memory, and registers the public half
(`protocol.channels.addresses`). The coordinators accept it only from the holder of that participant's access token, and
distribute it to the peers. HKDF derives one AES-256-GCM key per direction of a pair. So pods that share an access token
have different keys, and a token stolen later cannot decrypt recorded frames.

A sealed frame::

    header and names   as in `protocol.channels.frames`; readable, and covered by the tag
    nonce              12 bytes: the number of frames that this process has sealed
    the rest           encrypted
    tag                16 bytes
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from participant.runtime.network.transports.peer_watch import Watched
from participant.runtime.network.transports.shared_port import ServeRequests, SharesPort
from protocol.channels.addresses import key_of, with_key, without_key
from protocol.channels.frames import HEADER_BYTES
from protocol.errors import ForgedFrame
from protocol.ports import ConnectsOnFirstUse, DialsPeers, FrameSink, Transport
from protocol.separate_keys import ParticipantKey

if TYPE_CHECKING:
    import ssl

    from protocol.ids import ChannelId
    from protocol.keys import ClusterKeys

log = logging.getLogger("cleancut.participant")

_NONCE_BYTES: Final = 12
_NAMES_AT: Final = HEADER_BYTES - 2
"""Where a header has the lengths of its two names. The names follow."""


def warn_of_secret(participant: str, keys: ClusterKeys) -> None:
    """Warn if the participant has the coordinators' secret, which defeats the purpose of separate keys."""
    if not isinstance(keys, ParticipantKey):
        log.warning(
            "%s has the coordinators' secret, so anyone who compromises it has operator access; "
            "give it a key of its own: cleancut keys participant %s --into DIR",
            participant,
            participant,
        )


class PairKeys:
    """The keys between one process and each of its peers; a `handshake.ChannelKeys`."""

    separate = True

    def __init__(self, participant: str) -> None:
        self._me = participant
        self._private = X25519PrivateKey.generate()
        self.public = self._private.public_key().public_bytes_raw()
        self._shared: dict[str, tuple[bytes, bytes]] = {}
        """Peer -> its public key, and the secret of the pair."""
        self.leaving: dict[str, AESGCM] = {}
        """Ciphers for outgoing frames, by peer."""
        self.arriving: dict[bytes, AESGCM] = {}
        """Ciphers for incoming frames, by the length-prefixed source and target names in the frame header."""

    def learn(self, peer: str, address: str) -> None:
        """Derive shared keys from the public key in a peer's address. Raises `ValueError` if it has no usable key."""
        theirs = key_of(address)
        self._shared[peer] = theirs, self._private.exchange(X25519PublicKey.from_public_bytes(theirs))
        self.leaving[peer] = AESGCM(self._derive("frames", self._me, peer))
        self.arriving[self._names(peer)] = AESGCM(self._derive("frames", peer, self._me))

    def forget(self, peer: str) -> None:
        """Refuse this peer's frames from now on."""
        self._shared.pop(peer, None)
        self.leaving.pop(peer, None)
        self.arriving.pop(self._names(peer), None)

    def frame_key(self, channel: ChannelId) -> bytes:
        return self._derive("handshake", channel.source, channel.target)

    def _derive(self, purpose: str, source: str, target: str) -> bytes:
        peer = target if source == self._me else source
        if peer not in self._shared:
            raise ForgedFrame(f"{peer} is not a peer of {self._me}")
        theirs, secret = self._shared[peer]
        ends = self.public + theirs if source == self._me else theirs + self.public
        info = f"cleancut v1 {purpose}\0{source}\0{target}\0".encode() + ends
        return HKDF(SHA256(), 32, salt=None, info=info).derive(secret)

    def _names(self, peer: str) -> bytes:
        return bytes((len(peer), len(self._me))) + f"{peer}{self._me}".encode()


class SealedTransport:
    """Wraps another `Transport` to encrypt outgoing frames, and acts as its `FrameSink` to decrypt incoming ones."""

    def __init__(self, inner: Transport, keys: PairKeys) -> None:
        self.inner = inner
        self._keys = keys
        self._peers: dict[str, str] = {}
        self._sealed = self._refused = 0
        self.tls: ssl.SSLContext | None = None
        """For clients, once the port is shared."""
        self._certificate = b""

    @property
    def address(self) -> str:
        """The inner transport's address, with this process's public key appended."""
        return with_key(self.inner.address, self._keys.public, self._certificate)

    def share_port(self, serve: ServeRequests) -> None:
        if isinstance(self.inner, SharesPort):
            from protocol.host_certificates import own_context

            self.tls, self._certificate = own_context()
            self.inner.share_port(serve)

    async def start(self, sink: FrameSink) -> None:
        self._sink = sink
        await self.inner.start(self)

    def set_peers(self, peers: dict[str, str]) -> None:
        """See `Transport`. A peer with a new key is a new process, even at the same address."""
        before = self._peers
        self._peers = dict(peers)
        if gone := {peer for peer, address in before.items() if peers.get(peer) != address}:
            for peer in gone:
                self._keys.forget(peer)
            self.inner.set_peers({peer: without_key(address) for peer, address in before.items() if peer not in gone})
        for peer, address in peers.items():
            if before.get(peer) != address:
                try:
                    self._keys.learn(peer, address)
                except ValueError:
                    log.warning("%s has registered no key that can be used, so it gets no messages", peer)
        self.inner.set_peers({peer: without_key(address) for peer, address in peers.items()})

    def send(self, peer: str, frame: bytes) -> bool:
        cipher = self._keys.leaving.get(peer)
        if cipher is None:
            return False
        self._sealed += 1
        nonce = self._sealed.to_bytes(_NONCE_BYTES)
        end = HEADER_BYTES + frame[_NAMES_AT] + frame[_NAMES_AT + 1]
        head = frame[:end]
        return self.inner.send(peer, head + nonce + cipher.encrypt(nonce, frame[end:], head))

    def frame_received(self, frame: bytes) -> None:
        """See `FrameSink`. Frames of a peer whose key has not come yet are refused, too; it sends them again."""
        end = HEADER_BYTES + sum(frame[_NAMES_AT:HEADER_BYTES])
        head = frame[:end]
        start = end + _NONCE_BYTES
        try:
            opened = self._keys.arriving[head[_NAMES_AT:]].decrypt(frame[end:start], frame[start:], head)
        except KeyError, InvalidTag, ValueError:
            self._refused += 1
            if self._refused.bit_count() == 1:
                log.info("frames dropped because no peer's key decrypts them: %d", self._refused)
            return
        self._sink.frame_received(head + opened)

    def peer_connected(self, peer: str) -> None:
        self._sink.peer_connected(peer)

    def peer_disconnected(self, peer: str, reason: str) -> None:
        self._sink.peer_disconnected(peer, reason)

    def silent_peers(self) -> dict[str, str]:
        silent = self.inner.silent_peers() if isinstance(self.inner, Watched) else {}
        return silent | {peer: "it has registered no key" for peer in self._peers if peer not in self._keys.leaving}

    def awaited_callbacks(self) -> list[str]:
        return self.inner.awaited_callbacks() if isinstance(self.inner, ConnectsOnFirstUse) else []

    def call_back(self, peer: str) -> None:
        if isinstance(self.inner, ConnectsOnFirstUse):
            self.inner.call_back(peer)

    async def try_address(self, address: str) -> str:
        return await self.inner.try_address(address) if isinstance(self.inner, DialsPeers) else ""

    def dial_both_ways(self, peers: frozenset[str]) -> None:
        if isinstance(self.inner, DialsPeers):
            self.inner.dial_both_ways(peers)

    def statistics(self) -> dict[str, int]:
        """Return the inner transport's counters and the number of undecryptable frames."""
        return {**getattr(self.inner, "statistics", dict)(), "frames_unopened": self._refused}

    async def close(self) -> None:
        await self.inner.close()

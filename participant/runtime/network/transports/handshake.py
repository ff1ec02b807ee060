"""The handshake of a connection: both ends prove that they know their channel's key before any frame is sent.

Four short binary messages; D dials, A accepts, key = the MAC key of the channel D->A::

    D -> A   hello       cluster, D, A, nonce
    A -> D   challenge   nonce, MAC("accept", hello, nonce)
    D -> A   proof       MAC("dial", hello, both nonces)
    A -> D   welcome

Each frame has its own MAC, so frames cannot be forged even without the handshake. Its purpose is to keep
unauthenticated peers from occupying buffers, and to distinguish a wrong secret from a network failure. Its MAC inputs
have a prefix that no frame has, so a handshake MAC is never valid as a frame MAC or vice versa.
"""

from __future__ import annotations

import hmac
from typing import Final, Protocol

import msgspec
from blake3 import blake3

from protocol.control.same_version import PROTOCOL_VERSION, other_version
from protocol.errors import ForgedFrame, IllegalName, MalformedFrame, UnsupportedVersion
from protocol.ids import ChannelId, ParticipantId, participant_id

NONCE_BYTES: Final = 16
MAC_BYTES: Final = 16
HANDSHAKE_BYTES_MAX: Final = 1024
"""Limit of one handshake message. Four names and a nonce are much shorter."""
WELCOME: Final = b"welcome"


class ChannelKeys(Protocol):
    """`ClusterKeys`, or the `PairKeys` of a participant with a key of its own."""

    separate: bool

    def frame_key(self, channel: ChannelId) -> bytes:
        """The key that both ends of a channel know. Raises `ForgedFrame` if there is none."""
        ...


class Hello(msgspec.Struct, frozen=True, array_like=True):
    """The dialer's first message."""

    version: int
    cluster: str
    source: str
    target: str
    nonce: bytes


class Challenge(msgspec.Struct, frozen=True, array_like=True):
    """The acceptor's answer, which proves that it knows the secret."""

    nonce: bytes
    mac: bytes


_encoder = msgspec.msgpack.Encoder()
_hello = msgspec.msgpack.Decoder(Hello)
_challenge = msgspec.msgpack.Decoder(Challenge)


def encode_hello(*, cluster: str, source: str, target: str, nonce: bytes) -> bytes:
    """The dialer's first message."""
    return _encoder.encode(Hello(PROTOCOL_VERSION, cluster, source, target, nonce))


def target_of(hello: bytes) -> str:
    """Return the unauthenticated target of a hello, or "" if it cannot be decoded."""
    try:
        return _hello.decode(hello).target
    except msgspec.MsgspecError, UnicodeDecodeError:
        return ""


def open_hello(data: bytes, *, cluster: str, me: str) -> ParticipantId:
    """Decode the dialer's hello, and return who dials.

    Raises:
        MalformedFrame: The data is not a hello, or is meant for another cluster or participant.
        UnsupportedVersion: It speaks another protocol version.
    """
    if len(data) > HANDSHAKE_BYTES_MAX:
        raise MalformedFrame(f"hello of {len(data)} bytes is too large")
    try:
        hello = _hello.decode(data)
        source = participant_id(hello.source)
    except (msgspec.MsgspecError, UnicodeDecodeError, IllegalName) as error:
        raise MalformedFrame(f"hello: {error}") from None
    if hello.version != PROTOCOL_VERSION:
        raise UnsupportedVersion(other_version(f"participant {source}", hello.version, me))
    if hello.cluster != cluster:
        raise MalformedFrame("handshake hello from another cluster")
    if hello.target != me or source == me:
        raise MalformedFrame("handshake hello is addressed to another participant")
    if len(hello.nonce) != NONCE_BYTES:
        raise MalformedFrame("handshake hello has a nonce of the wrong length")
    return source


def answer_hello(keys: ChannelKeys, channel: ChannelId, hello: bytes, nonce: bytes) -> bytes:
    """The acceptor's challenge. `channel` leads from the dialer to the acceptor."""
    return _encoder.encode(Challenge(nonce, _mac(keys, channel, b"accept", hello, nonce)))


def answer_challenge(keys: ChannelKeys, channel: ChannelId, hello: bytes, challenge: bytes) -> bytes:
    """The dialer's proof.

    Raises:
        MalformedFrame: The data is not a valid challenge.
        ForgedFrame: The acceptor does not know the secret.
    """
    if len(challenge) > HANDSHAKE_BYTES_MAX:
        raise MalformedFrame(f"challenge of {len(challenge)} bytes is too large")
    try:
        opened = _challenge.decode(challenge)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise MalformedFrame(f"challenge: {error}") from None
    if len(opened.nonce) != NONCE_BYTES:
        raise MalformedFrame("handshake challenge has a nonce of the wrong length")
    if not hmac.compare_digest(_mac(keys, channel, b"accept", hello, opened.nonce), opened.mac):
        raise ForgedFrame(f"{channel.target} does not know {_describe_key(keys)}")
    return _mac(keys, channel, b"dial", hello, opened.nonce)


def check_proof(keys: ChannelKeys, channel: ChannelId, hello: bytes, nonce: bytes, proof: bytes) -> None:
    """Check the dialer's proof.

    Raises:
        ForgedFrame: The dialer does not know the secret.
    """
    if not hmac.compare_digest(_mac(keys, channel, b"dial", hello, nonce), proof):
        raise ForgedFrame(f"a peer claiming to be {channel.source} does not know {_describe_key(keys)}")


def check_welcome(data: bytes) -> None:
    """Check that the acceptor has accepted the proof.

    Raises:
        MalformedFrame: Its answer is something else.
    """
    if data != WELCOME:
        raise MalformedFrame("the peer sent no welcome message to complete the handshake")


def _describe_key(keys: ChannelKeys) -> str:
    return "the key with which it has registered" if keys.separate else "the secret of this cluster"


def _mac(keys: ChannelKeys, channel: ChannelId, word: bytes, hello: bytes, nonce: bytes) -> bytes:
    text = b"cleancut handshake " + word + b"\0" + nonce + hello
    return blake3(text, key=keys.frame_key(channel)).digest(MAC_BYTES)

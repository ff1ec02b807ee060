"""Mutants of the offline log reader and of the transports."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from simulations.mutants import setups
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher

# ruff: noqa: ANN401 - patches stand for the product's own methods


@mutant("later-segments-unmissed", caught_by="I17", **setups.READER)
def later_segments_unmissed(patcher: Patcher) -> None:
    """A log reader misses segments created after it listed the directory."""
    from participant.logs.recovery import newest_first
    from participant.logs.segment import CorruptLog
    from participant.runtime.persistence.disk import log_files

    def make(segments_of: Any) -> Any:
        def mutated(*arguments: Any) -> Any:
            try:
                return segments_of(*arguments)
            except CorruptLog as error:
                if "the segments after it" not in error.reason:
                    raise
                return list(newest_first(*arguments))[::-1]

        return mutated

    patcher.method(log_files, "segments_of", make)


@mutant("batches-uncut", caught_by="I17", **setups.READER)
def batches_uncut(patcher: Patcher) -> None:
    """A log reader returns records twice after compaction merges two segments."""
    from participant.runtime.persistence.disk import log_files

    patcher.method(log_files, "batch_of", lambda cut: lambda run, after, _: cut(run, after, None) and cut(run, 0, None))


@mutant("names-tell-changes", caught_by="I17", **setups.READER)
def names_tell_changes(patcher: Patcher) -> None:
    """A log reader reports corruption if compaction changes files but not their names."""
    from participant.runtime.offline import folder_reader

    patcher.method(folder_reader, "_files_in", lambda files_in: lambda folder: sorted(files_in(folder)))
    patcher.method(folder_reader, "_has_recurred", lambda _: lambda error, last_reason: bool(last_reason))


@mutant("any-key-opens", caught_by="P13", **setups.SEALED)
def any_key_opens(patcher: Patcher) -> None:
    """A sealed frame is opened with the key of any peer."""
    from cryptography.exceptions import InvalidTag

    from participant.runtime.network.transports.sealed import SealedTransport
    from protocol.channels.frames import HEADER_BYTES

    def received(self: Any, frame: bytes) -> None:
        end = HEADER_BYTES + sum(frame[HEADER_BYTES - 2 : HEADER_BYTES])
        for key in self._keys.arriving.values():
            with suppress(InvalidTag, ValueError):
                self._sink.frame_received(
                    frame[:end] + key.decrypt(frame[end : end + 12], frame[end + 12 :], frame[:end])
                )

    patcher.method(SealedTransport, "frame_received", lambda _: received)


@mutant("not-encrypted", caught_by="P13", **setups.SEALED)
def not_encrypted(patcher: Patcher) -> None:
    """Sealed frames are authenticated but not encrypted."""
    from participant.runtime.network.transports import sealed

    def make(cipher: Any) -> Any:
        class Readable:
            def __init__(self, key: bytes) -> None:
                self._cipher = cipher(key)

            def encrypt(self, nonce: bytes, data: bytes, head: bytes) -> Any:
                return data + self._cipher.encrypt(nonce, b"", head + data)

            def decrypt(self, nonce: bytes, data: bytes, head: bytes) -> bytes:
                self._cipher.decrypt(nonce, data[-16:], head + data[:-16])
                return data[:-16]

        return Readable

    patcher.method(sealed, "AESGCM", make)


@mutant("close-unconfirmed", caught_by="I40", **setups.MQTT)
def close_unconfirmed(patcher: Patcher) -> None:
    """MQTT closes before the broker has the last frames."""
    from participant.runtime.network.transports.mqtt import MqttTransport

    def make(close: Any) -> Any:
        async def mutated(self: Any) -> None:
            self._round_trip = lambda _: asyncio.sleep(0)
            await close(self)

        return mutated

    patcher.method(MqttTransport, "close", make)


@mutant("subscribed-once", caught_by="L2", **setups.MQTT)
def subscribed_once(patcher: Patcher) -> None:
    """MQTT does not subscribe when it connects again.

    Only the first connection to the broker subscribes.
    """
    from participant.runtime.network.transports.mqtt import MqttTransport

    def make(subscribe: Any) -> Any:
        async def mutated(self: Any, client: Any) -> None:
            if not self._counts["connections"]:
                await subscribe(self, client)

        return mutated

    patcher.method(MqttTransport, "_subscribe", make)


@mutant("silent-socket-kept", caught_by="L2", **setups.WEBSOCKET)
def silent_socket_kept(patcher: Patcher) -> None:
    """A half-open WebSocket is never replaced.

    A dialer keeps a silent WebSocket, although its peer answers on a new connection.
    """
    from participant.runtime.network.transports.websocket.transport import WebSocketTransport

    patcher.method(WebSocketTransport, "_answers", lambda _: lambda _self, _address: asyncio.sleep(0, result=False))

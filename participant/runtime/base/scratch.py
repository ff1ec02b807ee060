"""A spill file: append-only bytes that are kept on disk to save memory.

The file is anonymous and disappears with the process, so it is never synced or recovered.
"""

from __future__ import annotations

import logging
import os
import secrets
import weakref
from typing import TYPE_CHECKING, Final

from protocol.errors import StoreError
from protocol.limits import KIB

if TYPE_CHECKING:
    from pathlib import Path

log = logging.getLogger("cleancut.participant")

_BUFFER_BYTES: Final = 64 * KIB
"""Data is buffered in memory up to this size before it is written."""
_BLOCK_BYTES: Final = 16


class ScratchFile:
    """An append-only byte buffer backed by a temporary file. Data that cannot be written stays in memory.

    Args:
        folder: The file's directory, or None for the system's temporary directory.
        encrypted: Encrypt the data on disk.
    """

    def __init__(self, folder: Path | None = None, *, encrypted: bool = False) -> None:
        self._folder = folder
        self._key = secrets.token_bytes(32) if encrypted else b""
        self._descriptor: int | None = None
        self._written = 0
        self._buffer = bytearray()
        self._write_at = _BUFFER_BYTES
        self.size = 0

    def append(self, data: bytes) -> None:
        """Add bytes at the end."""
        self._buffer += data
        self.size += len(data)
        if len(self._buffer) < self._write_at:
            return
        try:
            self._write()
        except OSError as error:
            if self._write_at == _BUFFER_BYTES:
                log.warning("temporary data stays in memory; cannot write to %s: %s", self._where(), error)
            self._write_at *= 2
        else:
            self._write_at = _BUFFER_BYTES

    def read(self, start: int, end: int) -> bytes:
        """Read the byte range ``[start, end)``. Raises `StoreError`."""
        written = self._written
        data = b""
        if start < written:
            assert self._descriptor is not None
            try:
                data = self._crypt(os.pread(self._descriptor, min(end, written) - start, start), start)
            except OSError as error:
                raise StoreError("get", f"a temporary file in {self._where()}", str(error)) from error
        return data + self._buffer[max(0, start - written) : end - written] if end > written else data

    def _write(self) -> None:
        if self._descriptor is None:
            import tempfile

            with tempfile.TemporaryFile(dir=self._folder, prefix=".tmp-") as file:
                self._descriptor = os.dup(file.fileno())
            weakref.finalize(self, os.close, self._descriptor).atexit = False
        while self._buffer:
            count = os.pwrite(self._descriptor, self._crypt(bytes(self._buffer), self._written), self._written)
            self._written += count
            del self._buffer[:count]

    def _crypt(self, data: bytes, offset: int) -> bytes:
        """Encrypt or decrypt with AES-256-CTR. Each offset is written once, and the key never leaves this object."""
        if not self._key:
            return data
        from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

        block, skipped = divmod(offset, _BLOCK_BYTES)
        cipher = Cipher(algorithms.AES(self._key), modes.CTR(block.to_bytes(_BLOCK_BYTES))).encryptor()
        return cipher.update(bytes(skipped) + data)[skipped:]

    def _where(self) -> str:
        return str(self._folder or "the folder for temporary files")

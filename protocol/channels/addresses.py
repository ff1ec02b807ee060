"""Participant addresses that include a public key: ``ws://host:port#KEY``.

Used when each participant has its own key. The key is distributed with the address: through the authenticated
registration into the ledger and the topology. If the process listens on a port, the SHA-256 of its TLS certificate
follows the key's 32 bytes.
"""

from __future__ import annotations

import base64
from typing import Final

_KEY_BYTES: Final = 32


def with_key(address: str, key: bytes, certificate: bytes) -> str:
    """The address that a process with this key registers."""
    return f"{address}#{base64.urlsafe_b64encode(key + certificate).decode()}"


def without_key(address: str) -> str:
    """Return the plain address, for transports and for display."""
    return address.partition("#")[0]


def key_of(address: str) -> bytes:
    """Return the public key in the address, or empty bytes."""
    return _announced(address)[:_KEY_BYTES]


def certificate_of(address: str) -> bytes:
    """Return the certificate digest in the address, or empty bytes."""
    digest = _announced(address)[_KEY_BYTES:]
    return digest if len(digest) == _KEY_BYTES else b""


def process_of(participant: str, address: str) -> str:
    """Identify the only process at which a ticket is valid. Another process can copy its key, but not its id."""
    return f"{participant}#{key_of(address)[:16].hex()}"


def _announced(address: str) -> bytes:
    try:
        return base64.b64decode(address.partition("#")[2], b"-_", ignorechars=b"")
    except ValueError:
        return b""

"""With separate keys a participant's address also has the public key of its process: ``ws://host:port#KEY``.

So the key takes the address's way: through the registration, which the participant's token opens, into the ledger and the topology.
If the process has a port, the SHA-256 of its TLS certificate follows the key's 32 bytes.
"""

from __future__ import annotations

import base64
from typing import Final

_KEY_BYTES: Final = 32


def with_key(address: str, key: bytes, certificate: bytes) -> str:
    """The address that a process with this key registers."""
    return f"{address}#{base64.urlsafe_b64encode(key + certificate).decode()}"


def without_key(address: str) -> str:
    """The address for transports, and for people."""
    return address.partition("#")[0]


def key_of(address: str) -> bytes:
    """Empty if it has none."""
    return _announced(address)[:_KEY_BYTES]


def certificate_of(address: str) -> bytes:
    """The digest; empty if it has none."""
    digest = _announced(address)[_KEY_BYTES:]
    return digest if len(digest) == _KEY_BYTES else b""


def process_of(participant: str, address: str) -> str:
    """Names the one process at which a ticket is good. Another may copy its key into an address, but not its id."""
    return f"{participant}#{key_of(address)[:16].hex()}"


def _announced(address: str) -> bytes:
    try:
        return base64.urlsafe_b64decode(address.partition("#")[2])
    except ValueError:
        return b""

"""Statements that the cluster's authority signs, and that its public half is enough to check.

The authority is the Ed25519 key that `protocol.keys` derives from the secret. Each kind of statement has a purpose, which is
signed with it, so that a token cannot pass for a manifest.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from protocol.keys import ClusterKeys


def sign(keys: ClusterKeys, purpose: str, data: bytes) -> bytes:
    """The authority's 64 bytes over a statement. The same statement always gets the same ones."""
    return keys.sign_ed25519(_statement(purpose, data))


def is_signed(public_key: bytes, purpose: str, data: bytes, signature: bytes) -> bool:
    """Whether `sign` made this signature, in the cluster that has this `ClusterKeys.public_key`. Takes about 0.1 ms."""
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

    try:
        Ed25519PublicKey.from_public_bytes(public_key).verify(signature, _statement(purpose, data))
    except InvalidSignature:
        return False
    return True


def _statement(purpose: str, data: bytes) -> bytes:
    return f"cleancut {purpose}\0".encode() + data

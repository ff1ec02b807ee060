"""The Ed25519 signature of a manifest, which anybody with the public key can check.

It is over `_PURPOSE` and the manifest's canonical JSON without ``ed25519``. The MAC is made first, so the public key
proves every byte. Ed25519 uses no randomness, so every leader makes the same bytes.
"""

from __future__ import annotations

import base64
import re
from typing import TYPE_CHECKING, Final

from protocol.errors import ConfigError

if TYPE_CHECKING:
    from pathlib import Path

    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

    from protocol.keys import ClusterKeys

_PURPOSE: Final = b"cleancut manifest\0"
_FIELD: Final = re.compile(rb'\A(\{[^{]*?,)"ed25519":"([\w+/=]+)",')
_KEY_FILE_BYTES_MAX: Final = 4096


def countersigned(unsigned: bytes, keys: ClusterKeys) -> str:
    """The field ``ed25519``, in base64, for the bytes of a manifest that has only its MAC."""
    return base64.b64encode(keys.sign_ed25519(_PURPOSE + unsigned)).decode()


def split_signature(manifest: bytes) -> tuple[bytes, str]:
    """Split a stored manifest into its signed bytes and its Ed25519 signature ("" if it has none)."""
    match = _FIELD.match(manifest)
    return (manifest, "") if match is None else (match[1] + manifest[match.end() :], match[2].decode())


def is_genuine(unsigned: bytes, signature: str, key: Ed25519PublicKey) -> bool:
    """Whether `countersigned` made this signature, in the cluster that has this public key."""
    from cryptography.exceptions import InvalidSignature

    try:
        raw = base64.b64decode(signature, validate=True)
        key.verify(raw, _PURPOSE + unsigned)
    except InvalidSignature, ValueError:
        return False
    return base64.b64encode(raw).decode() == signature  # the last character has bits to spare


def is_countersigned(unsigned: bytes, signature: str, keys: ClusterKeys) -> bool:
    """`is_genuine` for this cluster. A participant's own key is enough."""
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

    return is_genuine(unsigned, signature, Ed25519PublicKey.from_public_bytes(keys.public_key()))


def public_pem(keys: ClusterKeys) -> str:
    """The cluster's public key, as OpenSSL writes one."""
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    key = Ed25519PublicKey.from_public_bytes(keys.public_key())
    return key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()


def read_public_key(path: Path) -> Ed25519PublicKey:
    """A public key from its file.

    Raises:
        ConfigError: The file does not contain an Ed25519 public key.
        OSError: It cannot be read.
    """
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
    from cryptography.hazmat.primitives.serialization import load_pem_public_key

    with path.open("rb") as file:
        try:
            key = load_pem_public_key(file.read(_KEY_FILE_BYTES_MAX))
        except ValueError, UnsupportedAlgorithm:
            key = None
    if not isinstance(key, Ed25519PublicKey):
        raise ConfigError("--key", f"{path} holds no Ed25519 public key; `cleancut keys public` writes a cluster's")
    return key

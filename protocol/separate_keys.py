"""Per-participant keys, so that no participant can impersonate another (promise P13).

`cleancut keys separate` gives the cluster a new secret, which only coordinators and operators get. A participant gets a
token with its name, and the authority's public key. Both kinds of file are JSON, and stand wherever a secret does:
`ClusterKeys.from_secret` reads them.

Anyone who had the former secret can still sign with it, so its signatures are no longer trusted. Instead, both files
list the digests of the documents it had signed before the switch.
"""

from __future__ import annotations

import base64
import hmac
from typing import TYPE_CHECKING, Final, NoReturn

import msgspec
from blake3 import blake3

from protocol.errors import ConfigError
from protocol.keys import ClusterKeys, Role, is_named, is_signed, sign
from protocol.settings import decode_text

if TYPE_CHECKING:
    from collections.abc import Iterable

    from protocol.ids import ChannelId, ParticipantId

KEY_NAME: Final = "participant.key"
_DIGEST_BYTES: Final = 32
_PURPOSE: Final = "stored document"
_SIGNATURE_PREFIX: Final = "ed25519:"


class _File(msgspec.Struct, tag_field="cleancut_keys", kw_only=True):
    former: bytes = b""
    """Digests of what the former secret has signed, one after the other."""


class _SecretFile(_File, tag="coordinators"):
    secret: bytes


class _KeyFile(_File, tag="participant"):
    name: str
    token: str
    authority: bytes


class SeparateKeys(ClusterKeys):
    """The keys of coordinators and operators."""

    separate = True
    _former: frozenset[bytes] = frozenset()

    def sign_manifest(self, data: bytes) -> str:
        """Sign with Ed25519 rather than a MAC, so that participants can verify but not forge it."""
        return _SIGNATURE_PREFIX + base64.b64encode(sign(self, _PURPOSE, data)).decode()

    def verify_manifest(self, data: bytes, signature: str) -> bool:
        """Whether the authority has signed these bytes, or vouches for them."""
        if not signature.startswith(_SIGNATURE_PREFIX):
            return self.vouches_for(data)
        try:
            raw = base64.b64decode(signature.removeprefix(_SIGNATURE_PREFIX), validate=True)
        except ValueError:
            return False
        return is_signed(self.public_key(), _PURPOSE, data, raw)

    def vouches_for(self, data: bytes) -> bool:
        return former_digest(data) in self._former

    def frame_key(self, channel: ChannelId) -> bytes:
        """Return a dummy key. Frames need no MAC, because `SealedTransport` authenticates them."""
        return bytes(32)

    def participant_of(self, token: str) -> str:
        """Map the shared role token to an invalid id (it has a space), so it can send input but cannot register."""
        unbound = hmac.compare_digest(token.encode(errors="replace"), self.token("participant").encode())
        return "a client" if unbound else super().participant_of(token)

    def key_file(self, name: str, token: str) -> bytes:
        """The content of a participant's key."""
        former = b"".join(sorted(self._former))
        return _encode(_KeyFile(name=name, token=token, authority=self.public_key(), former=former))


class ParticipantKey(SeparateKeys):
    """A participant's key. It can verify signatures but not create them.

    Attributes:
        name: The participant's id, or a pattern.
    """

    def __init__(self, name: str, token: str, authority: bytes, lent_to: str = "") -> None:
        # Nothing is derived from these: all methods that would use them are replaced below.
        super().__init__(frame_root=b"", manifest_key=b"", token_key=bytes(32))
        self.name = name
        self._lent_to = lent_to
        self._token = token
        self._authority = authority

    def covers(self, participant: str) -> bool:
        return is_named(participant, self.name)

    def lent_to(self, participant: str) -> ClusterKeys:
        """Keep the holder's token, which the coordinators accept only after they have ordered this recovery."""
        lent = ParticipantKey(self.name, self._token, self._authority, participant)
        lent._former = self._former
        return lent

    def public_key(self) -> bytes:
        """Return the authority's public key."""
        return self._authority

    def participant_token(self, participant: ParticipantId) -> str:
        """Its own token. Raises `ConfigError` for another participant."""
        if not self.covers(participant) and participant != self._lent_to:
            remedy = f"make one with `cleancut keys participant {participant} --into DIR`"
            raise ConfigError("id", f"the key here is for {self.name}, not for {participant}; {remedy}")
        return self._token

    def token(self, role: Role) -> str:
        """Raises `ConfigError`."""
        self._refuse()

    def strongest_token(self) -> str:
        """Return the participant's own token."""
        return self._token

    def role_of(self, token: str) -> Role | None:
        """Return None: a participant's key cannot verify role tokens."""
        return None

    def participant_of(self, token: str) -> str:
        """Return "": a participant's key cannot verify participant tokens."""
        return ""

    def sign_ed25519(self, data: bytes) -> bytes:
        """Raises `ConfigError`."""
        self._refuse()

    def hosts_seed(self) -> bytes:
        """Raises `ConfigError`."""
        self._refuse()

    def key_file(self, name: str, token: str) -> bytes:
        """Raises `ConfigError`."""
        self._refuse()

    def _refuse(self) -> NoReturn:
        raise ConfigError(
            "secret_file", f"this is the key of participant {self.name}; specify the folder of `cleancut keys init`"
        )


def former_digest(data: bytes) -> bytes:
    """Return the digest under which key files list a document signed by the former secret."""
    return blake3(data).digest(_DIGEST_BYTES)


def secret_file(secret: bytes, former: Iterable[bytes]) -> bytes:
    """The content of the coordinators' secret, with the `former_digest` of each document that stays genuine."""
    return _encode(_SecretFile(secret=secret, former=b"".join(sorted(former))))


def keys_in(content: bytes) -> SeparateKeys:
    """The keys in either file, however its JSON is written.

    Raises:
        ConfigError: It is damaged. Never shows its content.
    """
    try:
        file = msgspec.json.decode(decode_text("secret_file", content), type=_SecretFile | _KeyFile)
    except msgspec.MsgspecError, ConfigError, UnicodeError, RecursionError:
        file = None
    keys: SeparateKeys
    if isinstance(file, _SecretFile):
        keys = SeparateKeys._derived(file.secret)  # noqa: SLF001 - this module's class
    elif file is not None and len(file.authority) == 32 and file.token.isascii() and file.token.isprintable():
        keys = ParticipantKey(file.name, file.token, file.authority)
    else:
        raise ConfigError(
            "secret_file",
            "the file is damaged, or was written by a later version; it must be one JSON object: copy it again",
        )
    starts = range(0, len(file.former), _DIGEST_BYTES)
    keys._former = frozenset(file.former[start : start + _DIGEST_BYTES] for start in starts)  # noqa: SLF001 - as above
    return keys


def _encode(file: _File) -> bytes:
    return msgspec.json.format(msgspec.json.encode(file)) + b"\n"

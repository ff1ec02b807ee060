"""Named access tokens with a role and an expiry, signed with the cluster's Ed25519 key. No I/O.

A token is ``cc2.GRANT.SIGNATURE``, both parts in URL-safe base64. The same grant always gives the same token, so
coordinators keep and exchange only grants. A revocation names no token: it voids all that were issued under a name up
to some instant.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable, Mapping
from typing import Annotated, Final, Literal, TypeAlias, get_args

import msgspec

from protocol.errors import ConfigError, IllegalName
from protocol.ids import NAME_PATTERN, agent_id
from protocol.keys import ClusterKeys, is_signed, sign

NamedRole: TypeAlias = Literal["viewer", "operator", "client", "metrics", "participant"]
NAMED_ROLES: Final[tuple[NamedRole, ...]] = get_args(NamedRole)
KeyName = Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9*][a-z0-9._*-]{0,62}\Z")]
Milliseconds = Annotated[int, msgspec.Meta(ge=0, lt=10**13)]

PREFIX: Final = "cc2."
DAY_MS: Final = 86_400_000
LIFETIME_MS: Final = 90 * DAY_MS
"""The default token lifetime."""
LIFETIME_MS_MAX: Final = 3650 * DAY_MS
KINDS_MAX: Final = 16
"""Kinds to which one token is bound. With more it would not fit into a header."""
TOKEN_CHARS_MAX: Final = 4096
KEYS_MAX: Final = 10_000
"""Names in the ledger, which is dumped whole: about 2 MB."""


class Grant(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """The claims in a token."""

    cluster: str
    """Needed because a fork may share the secret but does not know the original's revocations."""
    name: KeyName
    role: NamedRole
    issued: Milliseconds
    ends: Milliseconds
    kinds: Annotated[tuple[str, ...], msgspec.Meta(max_length=KINDS_MAX)] = ()
    agent: str = ""
    """If neither `kinds` nor `agent` is set, the token is valid for all agents."""
    host: str = ""
    """If set, this is a ticket that only this process accepts (`protocol.channels.addresses.process_of`)."""

    @property
    def is_bound(self) -> bool:
        """Whether the token is restricted to certain agents."""
        return bool(self.kinds or self.agent)

    @property
    def rights(self) -> tuple[object, ...]:
        """What all tokens of one name have in common."""
        return self.role, self.kinds, self.agent

    def covers(self, agent: str) -> bool:
        """Whether the token is valid for this agent."""
        return not self.is_bound or agent == self.agent or agent.partition("/")[0] in self.kinds

    def why_void(self, revoked: Mapping[str, int], now_ms: int) -> str:
        """Return why the token is invalid, or "". `revoked` maps a name to the time up to which its tokens are void."""
        if self.issued <= revoked.get(self.name, -1):
            return "was revoked"
        return "has ended" if now_ms >= self.ends else ""


def new_grant(
    cluster: str, name: str, role: str, issued: int, lifetime_ms: int, *, kinds: Iterable[object] = (), agent: str = ""
) -> Grant:
    """Validate a token request and create its grant.

    Raises:
        ConfigError: Names what is wrong with it.
    """
    kinds = list(kinds)
    if role not in NAMED_ROLES:
        raise ConfigError("role", f"{role[:40]!a} is not one of {', '.join(NAMED_ROLES)}")
    if not NAME_PATTERN.fullmatch(name.replace("*", "x") if role == "participant" else name):
        raise ConfigError(
            "name", f"{name[:80]!a} is not a valid name: use up to 63 characters of a-z, 0-9, '.', '_' and '-'"
        )
    if not 0 < lifetime_ms <= LIFETIME_MS_MAX:
        raise ConfigError("for", f"token lifetime must be positive, and at most {LIFETIME_MS_MAX // DAY_MS} days")
    if (kinds or agent) and role != "client":
        raise ConfigError("role", f"only a client's token is bound to kinds or to an agent, not that of a {role}")
    if kinds and agent:
        raise ConfigError("agent", "a token can be bound to kinds or to one agent, not to both")
    if len(kinds) > KINDS_MAX or not all(isinstance(kind, str) and NAME_PATTERN.fullmatch(kind) for kind in kinds):
        raise ConfigError("kind", f"give up to {KINDS_MAX} kinds, each the part of an agent id before the slash")
    try:
        agent = agent and agent_id(agent)
    except IllegalName as error:
        raise ConfigError("agent", str(error)) from None
    named = tuple(sorted(set(map(str, kinds))))
    return Grant(
        cluster=cluster, name=name, role=role, issued=issued, ends=issued + lifetime_ms, kinds=named, agent=agent
    )


def token_of(keys: ClusterKeys, grant: Grant) -> str:
    """Sign a grant and return its token."""
    data = msgspec.json.encode(grant)
    return f"{PREFIX}{_text(data)}.{_text(sign(keys, 'token', data))}"


def decode_grant(text: str) -> Grant | None:
    """Decode a token's middle part without verifying it. Returns None if it is malformed."""
    try:
        return msgspec.json.decode(_data(text), type=Grant)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return None


def grant_of(public_key: bytes, token: str) -> Grant | None:
    """Return a token's grant if its signature is valid. Expiry and revocation are not checked."""
    claimed, _, signature = token.removeprefix(PREFIX).partition(".")
    try:
        signed = token.startswith(PREFIX) and is_signed(public_key, "token", _data(claimed), _data(signature))
    except ValueError:
        return None
    return decode_grant(claimed) if signed else None


def _text(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _data(text: str) -> bytes:
    """Only what `_text` writes is read, so that a token has one spelling."""
    if len(text) > TOKEN_CHARS_MAX:
        raise ValueError("too long")
    return base64.b64decode(text, b"-_", padded=False, ignorechars=b"", canonical=True)

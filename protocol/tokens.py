"""Tokens with a name, a role and an end. The authority signs them, and its public half checks them. Pure.

A token is ``cc2.GRANT.SIGNATURE``, both parts in URL-safe base64. The same grant always gives the same token, so coordinators keep
and exchange only grants. A revocation names no token: it voids all that were issued under a name up to some instant.
"""

from __future__ import annotations

import base64
from typing import TYPE_CHECKING, Annotated, Final, Literal, TypeAlias, get_args

import msgspec

from protocol.errors import ConfigError, IllegalName
from protocol.ids import NAME_PATTERN, agent_id
from protocol.keys import is_signed, sign

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from protocol.keys import ClusterKeys

NamedRole: TypeAlias = Literal["viewer", "operator", "client", "metrics", "participant"]
NAMED_ROLES: Final[tuple[NamedRole, ...]] = get_args(NamedRole)
KeyName = Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9*][a-z0-9._*-]{0,62}\Z")]
Milliseconds = Annotated[int, msgspec.Meta(ge=0, lt=10**13)]

PREFIX: Final = "cc2."
DAY_MS: Final = 86_400_000
LIFE_MS: Final = 90 * DAY_MS
"""Unless another is asked for."""
LIFE_MS_MAX: Final = 3650 * DAY_MS
KINDS_MAX: Final = 16
"""Kinds to which one token is bound. With more it would not fit into a header."""
TOKEN_CHARS_MAX: Final = 4096
KEYS_MAX: Final = 10_000
"""Names in the ledger, which is dumped whole: about 2 MB."""


class Grant(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """What a token says."""

    cluster: str
    """A fork may have the same secret, and knows none of the original's revocations."""
    name: KeyName
    role: NamedRole
    issued: Milliseconds
    ends: Milliseconds
    kinds: Annotated[tuple[str, ...], msgspec.Meta(max_length=KINDS_MAX)] = ()
    agent: str = ""
    """With neither of these, it is good for all agents."""
    host: str = ""
    """Makes it a ticket: only this process takes it (`protocol.channels.addresses.process_of`), and no coordinator."""

    @property
    def is_bound(self) -> bool:
        """Whether there are agents that it is not good for."""
        return bool(self.kinds or self.agent)

    @property
    def rights(self) -> tuple[object, ...]:
        """What all tokens of one name have in common."""
        return self.role, self.kinds, self.agent

    def covers(self, agent: str) -> bool:
        """Whether it is good for this agent."""
        return not self.is_bound or agent == self.agent or agent.partition("/")[0] in self.kinds

    def why_void(self, revoked: Mapping[str, int], now_ms: int) -> str:
        """``was revoked`` or ``has ended``; "": it is good. `revoked`: name -> the instant up to which its tokens are void."""
        if self.issued <= revoked.get(self.name, -1):
            return "was revoked"
        return "has ended" if now_ms >= self.ends else ""


def new_grant(
    cluster: str, name: str, role: str, issued: int, life_ms: int, *, kinds: Iterable[object] = (), agent: str = ""
) -> Grant:
    """A grant as somebody has asked for it.

    Raises:
        ConfigError: Names what is wrong with it.
    """
    kinds = list(kinds)
    if role not in NAMED_ROLES:
        raise ConfigError("role", f"{role[:40]!a} is none of {', '.join(NAMED_ROLES)}")
    if not NAME_PATTERN.fullmatch(name.replace("*", "x") if role == "participant" else name):
        raise ConfigError("name", f"{name[:80]!a} is no name: take up to 63 of a-z, 0-9, '.', '_' and '-'")
    if not 0 < life_ms <= LIFE_MS_MAX:
        raise ConfigError("for", f"a token lasts for more than nothing, and at most {LIFE_MS_MAX // DAY_MS} days")
    if (kinds or agent) and role != "client":
        raise ConfigError("role", f"only a client's token is bound to kinds or to an agent, not that of a {role}")
    if kinds and agent:
        raise ConfigError("agent", "a token is bound to kinds or to one agent, not to both")
    if len(kinds) > KINDS_MAX or not all(isinstance(each, str) and NAME_PATTERN.fullmatch(each) for each in kinds):
        raise ConfigError("kind", f"give up to {KINDS_MAX} kinds, each as it stands before the slash of an agent's id")
    try:
        agent = agent and agent_id(agent)
    except IllegalName as error:
        raise ConfigError("agent", str(error)) from None
    named = tuple(sorted(set(map(str, kinds))))
    return Grant(cluster=cluster, name=name, role=role, issued=issued, ends=issued + life_ms, kinds=named, agent=agent)


def token_of(keys: ClusterKeys, grant: Grant) -> str:
    """The token."""
    data = msgspec.json.encode(grant)
    return f"{PREFIX}{_text(data)}.{_text(sign(keys, 'token', data))}"


def decode_grant(text: str) -> Grant | None:
    """What the middle part of a token claims, unchecked; None: it is no grant."""
    try:
        return msgspec.json.decode(_data(text), type=Grant)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None


def grant_of(public_key: bytes, token: str) -> Grant | None:
    """What a token grants, if this authority has signed it. It may have ended, or be revoked."""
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
    if len(text) > TOKEN_CHARS_MAX or _text(data := base64.urlsafe_b64decode(text + "==")) != text:
        raise ValueError("not base64")
    return data

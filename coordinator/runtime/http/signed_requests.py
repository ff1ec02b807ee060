"""Signs requests between coordinators, which prove possession of an access token without sending it.

Behind a TLS-terminating proxy, coordinators use plain HTTP with each other, so a client's token must not be forwarded.
The sender uses it as the key of a MAC over method, path and body, and the receiver derives the same token from the
cluster secret. An eavesdropper can replay a request, but cannot forge a different one.
"""

from __future__ import annotations

import hmac
from typing import TYPE_CHECKING, Final

from blake3 import blake3

from protocol.ids import ParticipantId
from protocol.keys import ROLES, ClusterKeys
from protocol.tokens import decode_grant, token_of

if TYPE_CHECKING:
    from aiohttp import ClientHandlerType, ClientMiddlewareType, ClientRequest, ClientResponse, web


_SCHEME: Final = "Cleancut-Signed"


def signer(token: str, body: bytes = b"") -> ClientMiddlewareType:
    """Return an aiohttp client middleware that signs one request. Only middleware sees the final encoded path."""

    async def sign(request: ClientRequest, send: ClientHandlerType) -> ClientResponse:
        # A token is its version, its owner and its secret part, with dots between them.
        owner = token.partition(".")[2].rpartition(".")[0]
        digest = blake3(body).hexdigest()
        mac = _mac(token, request.method, request.url.raw_path_qs, digest)
        request.headers["Authorization"] = f"{_SCHEME} {owner} {digest} {mac}"
        return await send(request)

    return sign


def bearer_token(request: web.Request) -> str:
    """The token that a request carries; "" without one."""
    scheme, _, token = request.headers.get("Authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def proved_token(request: web.Request, keys: ClusterKeys) -> str | None:
    """The token with which a request is signed; "": the signature is wrong; None: there is none.

    The body has not been read yet. Whoever reads it calls `has_signed_body`.
    """
    if (parts := _signature(request)) is None:
        return None
    owner, digest, mac = parts
    role, _, participant = owner.partition(".")
    if not "".join(parts).isascii():
        return ""
    if role in ROLES:
        token = keys.participant_token(ParticipantId(participant)) if participant else keys.token(role)
    elif (grant := decode_grant(owner)) is not None:
        token = token_of(keys, grant)
    else:
        return ""
    return token if hmac.compare_digest(mac, _mac(token, request.method, request.raw_path, digest)) else ""


def has_signed_body(request: web.Request, body: bytes) -> bool:
    """Whether this is the body that was signed. True for a request that is not signed."""
    parts = _signature(request)
    return parts is None or parts[1] == blake3(body).hexdigest()


def _signature(request: web.Request) -> list[str] | None:
    scheme, *parts = request.headers.get("Authorization", "").split(" ")
    return parts if scheme == _SCHEME and len(parts) == 3 else None


def _mac(token: str, method: str, path: str, digest: str) -> str:
    return hmac.digest(token.encode(), ascii((method, path, digest)).encode(), "sha256").hex()

"""Routes for the audit log and for named tokens: access tokens that have their own rights and can be revoked.

A token is a signed `Grant`. The ledger records grants and revocations by name, never the tokens themselves.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from coordinator.leader.events import CommandRequested
from coordinator.ledger.commands import GrantCommand, RevokeCommand
from coordinator.runtime.api.health import check
from coordinator.runtime.api.streams import document_of
from coordinator.runtime.driver import REQUEST_SECONDS_MAX
from coordinator.runtime.http.access import caller_of
from coordinator.runtime.http.audit import Audit, Found, now_ms
from coordinator.runtime.http.errors import ApiError, json_answer, query_number, read_object
from coordinator.runtime.http.leader_client import was_forwarded
from coordinator.runtime.http.named_tokens import NamedTokens
from protocol.audit import KINDS
from protocol.control.messages import AskRevoked, Revoked
from protocol.tokens import KEYS_MAX, LIFETIME_MS, Grant, KeyName, new_grant, token_of

if TYPE_CHECKING:
    from collections.abc import Mapping

    from aiohttp import web

    from coordinator.ledger.records import KeyRecord
    from coordinator.runtime.api.ledger_reader import LedgerReader
    from coordinator.runtime.api.running import RunningCoordinator

AUDIT_ROWS_MAX: Final = 1_000
_STATUS_OF: Final = {"no-key": 404, "busy": 429, "not-leader": 503, "stale-term": 503, "unknown-outcome": 503}
_HINT_OF: Final = {
    "no-key": "`cleancut keys list` shows the names; a token created while the cluster was stopped needs `--unlisted`",
    "key-taken": "choose another name, or revoke this one first",
    "revoked": "`cleancut keys token ROLE --name NAME` creates a new one",
    "too-many-keys": "use shorter lifetimes, or one token per kind instead of one per agent",
}


class KeyRequests:
    """Handlers for ``/v1/keys`` and ``/v1/audit``."""

    def __init__(self, service: RunningCoordinator, reader: LedgerReader, audit: Audit) -> None:
        self._service = service
        self._reader = reader
        self._audit = audit
        self._listing: dict[Grant, asyncio.Task[None]] = {}
        self.tokens = NamedTokens(service.keys, service.config.cluster, self._revoked, self._used)
        service.driver.hub.on_revocation_request = self._on_revocation_request

    async def close(self) -> None:
        """Stop checking tokens and flush pending audit entries."""
        await self.tokens.close()
        await self._audit.close()

    def _on_revocation_request(self, participant: str, asked: AskRevoked) -> Revoked | None:
        """Audit the requests that a host refused, and send it the revocation list if that has changed."""
        for entry in asked.refusals:
            kind = entry.kind if entry.kind == "stranger" else "refusal"
            self._audit.refused(replace(entry, kind=kind, server=participant, at_ms=now_ms()), reported=True)
        if not self._service.leads:
            return None
        revoked = self._service.ledger.keys.revoked
        stamp = sum(revoked.values())
        names = None if stamp == asked.stamp else revoked
        return Revoked(session=asked.session, asked_at=asked.asked_at, stamp=stamp, names=names)

    async def _revoked(self) -> Mapping[str, int]:
        self._reader.require_ready()
        return self._service.ledger.keys.revoked

    def _used(self, grant: Grant) -> None:
        """On first use, record in the ledger a token that was signed while the cluster was stopped."""
        record = self._service.ledger.state.keys.get(grant.name)
        listed = record is not None and record.grant is not None and record.grant.issued >= grant.issued
        if not listed and self._service.leads and grant not in self._listing and len(self._listing) < KEYS_MAX:
            self._listing[grant] = asyncio.create_task(self._list(grant), name="list a token")

    async def _list(self, grant: Grant) -> None:
        try:
            await self._change(GrantCommand(grant=grant))
        except ApiError as error:
            if error.status == 409:
                return  # keep it in `_listing`, so that a grant that the ledger rejects is not retried on every use
        del self._listing[grant]

    def audit_checks(self) -> list[dict[str, Any]]:
        """Return a failed check for each problem of the audit log."""
        checks = []
        if self._audit.last_error:
            detail = f"entries wait in memory: {self._audit.last_error}"
            hint = "they are written when the store works again"
            checks.append(check("audit", ok=False, detail=detail, hint=hint))
        if self._audit.lost:
            detail = f"{self._audit.lost} audit records (commands, or hours of refusals) were lost in a store outage"
            hint = "fix the store, then restart the coordinator to clear this finding"
            checks.append(check("audit", ok=False, detail=detail, hint=hint))
        return checks

    async def listed(self, request: web.Request) -> web.Response:
        """List named tokens, including expired and revoked ones.

        Returns:
            ``keys``: a list of `shown_key`, by name.
        """
        await self._reader.fresh(request)
        return json_answer({"keys": [shown_key(*item) for item in sorted(self._service.ledger.state.keys.items())]})

    async def issue(self, request: web.Request) -> web.Response:
        """Create a named token. An existing token with the same name and rights stays valid.

        Body:
            name: Who or what holds it. Required.
            role: ``viewer``, ``operator``, ``client``, ``metrics`` or ``participant``. Required.
            life_ms: Lifetime. Default: 90 days.
            kinds: Restrict a client token to agents of these kinds.
            agent: Restrict a client token to this agent.

        Returns:
            201, `shown_key`, ``token``, which is shown only here, and ``grant``, its signed content.
        """
        body = await read_object(request, {"name": str, "role": str, "life_ms": int, "kinds": list, "agent": str})
        if not self._service.leads:
            return self._with_token(request, await self._service.forward.pass_on(request))
        if body.get("agent") == "" or body.get("kinds") == []:
            raise ApiError(400, "bad-value", "agent or kinds is empty", "omit it for a token that reaches all agents")
        name = body.get("name", "")
        lifetime_ms = body.get("life_ms", LIFETIME_MS)
        bound = {key: body[key] for key in ("kinds", "agent") if key in body}
        grant = new_grant(
            self._service.config.cluster, name, body.get("role", ""), self._next(name), lifetime_ms, **bound
        )
        return await self._granted(request, grant, alone=False)

    async def renew(self, request: web.Request) -> web.Response:
        """Issue a new token with the name's current rights. Earlier tokens stay valid until they expire.

        Body:
            life_ms: Lifetime. Default: that of the previous token.
            revoke_old: true: the earlier ones are revoked.

        Returns:
            As ``POST /v1/keys``.
        """
        body = await read_object(request, {"life_ms": int, "revoke_old": bool})
        if not self._service.leads:
            return self._with_token(request, await self._service.forward.pass_on(request))
        name = _name(request)
        record = self._service.ledger.state.keys.get(name)
        if record is None:
            raise ApiError(
                404, "no-key", f"no token is listed under the name {name}", "`cleancut keys list` shows them"
            )
        if (old := record.grant) is None or record.is_revoked:
            raise ApiError(409, "revoked", f"{name} is revoked", _HINT_OF["revoked"])
        lifetime_ms = body.get("life_ms", old.ends - old.issued)
        grant = new_grant(old.cluster, name, old.role, self._next(name), lifetime_ms, kinds=old.kinds, agent=old.agent)
        return await self._granted(request, grant, alone=body.get("revoke_old", False))

    async def revoke(self, request: web.Request) -> web.Response:
        """Revoke all tokens of a name. Their open requests and connections end within seconds.

        Body:
            unlisted: true: also if the name is not listed.

        Returns:
            `shown_key`, and ``in_store``: whether the store has the change, where hosts without a leader look.
        """
        body = await read_object(request, {"unlisted": bool})
        if not self._service.leads:
            return await self._service.forward.pass_on(request)
        name = _name(request)
        in_store = await self._change(RevokeCommand(name=name, unlisted=body.get("unlisted", False)))
        return json_answer(shown_key(name, self._service.ledger.state.keys[name]) | {"in_store": in_store})

    def _next(self, name: str) -> int:
        """Return an issue time later than the name's previous grants and revocations, even if clocks disagree."""
        record = self._service.ledger.state.keys.get(name)
        earlier = 0 if record is None else max(record.void_through, record.grant.issued if record.grant else 0)
        return max(now_ms(), earlier + 1)

    async def _granted(self, request: web.Request, grant: Grant, *, alone: bool) -> web.Response:
        in_store = await self._change(GrantCommand(grant=grant, by=caller_of(request), alone=alone))
        document = shown_key(grant.name, self._service.ledger.state.keys[grant.name])
        document |= {"in_store": in_store} if alone else {}
        return self._with_token(request, json_answer(document | {"grant": msgspec.to_builtins(grant)}, status=201))

    def _with_token(self, request: web.Request, answer: web.Response) -> web.Response:
        """The coordinator that was asked signs, so that no token travels between coordinators."""
        if answer.status != 201 or was_forwarded(request):
            return answer
        document = document_of(answer)
        token = token_of(self._service.keys, msgspec.convert(document["grant"], Grant))
        return json_answer(document | {"token": token}, status=201)

    async def _change(self, command: GrantCommand | RevokeCommand) -> bool:
        """Commit the command, then update the store's copy of the ledger. Returns whether that copy is current.

        Refusals:
            no-key: No token is listed under this name.
            key-taken: The name has tokens with other rights.
            revoked: The name is revoked.
            too-many-keys: The limit on names with unexpired tokens is reached.
        """
        driver = self._service.driver
        result = await driver.ask(lambda asked: CommandRequested(request=asked, command=command), REQUEST_SECONDS_MAX)
        if not result["ok"]:
            code = str(result["code"])
            raise ApiError(_STATUS_OF.get(code, 409), code, str(result["sentence"]), _HINT_OF.get(code, ""))
        return driver.flush_ledger_copy is None or await driver.flush_ledger_copy()

    async def audit(self, request: web.Request) -> web.Response:
        """List the commands and refused requests of the last 90 days. This needs no leader.

        Query:
            kind: Only ``order``, ``refusal`` or ``stranger``.
            who: Only those of the token with this name, or of this role.
            since: Only from this instant on.
            before: Only before this instant.
            limit: Approximate number of entries per kind, up to 1,000. Default: 50.

        Returns:
            `Found`.
        """
        kind = request.query.get("kind", "")
        if not (kinds := tuple(candidate for candidate in KINDS if kind in {"", candidate})):
            raise ApiError(400, "bad-value", f"invalid kind {kind[:40]!a}", f"use one of {', '.join(KINDS)}")
        read = partial(
            self._audit.reader().read,
            kinds,
            who=request.query.get("who", ""),
            since=query_number(request, "since", 0, 1 << 62),
            before=query_number(request, "before", 1 << 62, 1 << 62),
            limit=max(1, query_number(request, "limit", 50, AUDIT_ROWS_MAX)),
        )
        found: Found = await self._service.driver.in_thread(read)
        return json_answer(msgspec.to_builtins(found))


def _name(request: web.Request) -> str:
    name = request.match_info["name"]
    try:
        return str(msgspec.convert(name, KeyName))
    except msgspec.ValidationError, UnicodeError:
        raise ApiError(400, "bad-name", f"{name[:80]!a} is not a valid token name") from None


def shown_key(name: str, record: KeyRecord) -> dict[str, Any]:
    """The tokens of one name."""
    grant = record.grant
    return {
        "name": name,
        "role": grant and grant.role,  # null if the name was revoked without having been listed
        "kinds": list(grant.kinds) if grant else [],  # kinds to which a client token is restricted
        "agent": (grant and grant.agent) or None,  # agent to which a client token is restricted
        "state": _key_state(record),  # good, ended or revoked
        "issued_at_ms": grant and grant.issued,  # when the newest token was issued
        "issued_by": record.by or None,  # null if the token was created while the cluster was stopped
        "ends_at_ms": record.ends or None,  # when the last token expires
        "revoked_at_ms": record.revoked_at or None,  # time of the most recent revocation
    }


def _key_state(record: KeyRecord) -> str:
    if record.is_revoked:
        return "revoked"
    return "good" if record.is_good(now_ms()) else "ended"


def add_key_routes(app: web.Application, requests: KeyRequests) -> None:
    """``/v1/keys`` and ``/v1/audit``."""
    app.router.add_get("/v1/keys", requests.listed)
    app.router.add_post("/v1/keys", requests.issue)
    app.router.add_post("/v1/keys/{name}/renew", requests.renew)
    app.router.add_post("/v1/keys/{name}/revoke", requests.revoke)
    app.router.add_get("/v1/audit", requests.audit)

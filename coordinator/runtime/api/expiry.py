"""Decides which keys, access tokens and certificates need renewal. No I/O.

* Renewal is due in the last 30 days, or in the last quarter of a shorter lifetime.
* A name expires with its newest token. An older token counts while it is in use, because renewing does not deploy.
* An expired token counts only while somebody presents it. A revoked one never counts.
* A temporary token is meant to expire, so it is never due.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from protocol.tokens import DAY_MS, Grant
from protocol.validity import Validity

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from coordinator.ledger.records import KeyRecord

IN_USE_MS: Final = 600_000
"""A token is in use for this long after a request."""
TEMPORARY_MS: Final = 7 * DAY_MS
LISTED_MAX: Final = 100
"""Per kind. Each is a series in Prometheus, and the ledger holds up to 10,000 names."""


def expiry(kind: str, name: str, ends_at_ms: int, detail: str, *, due: bool) -> dict[str, Any]:
    """When a key, an access token or a certificate expires."""
    return {
        "kind": kind,  # key, token or certificate
        "name": name,  # the name of the key or token; a certificate's coordinator or file
        "ends_at_ms": ends_at_ms,  # when it expires
        "due": due,  # whether it needs renewal now
        "detail": detail,  # the same as a sentence
    }


def certificate_expiry(name: str, validity: Validity, now_ms: int) -> dict[str, Any]:
    """Return the `expiry` of a certificate."""
    now = now_ms / 1000
    return expiry("certificate", name, int(validity.ends * 1000), validity.sentence(now), due=validity.needs_care(now))


def token_expiries(
    records: Mapping[str, KeyRecord], last_used: Mapping[Grant, int], now_ms: int
) -> Iterator[dict[str, Any]]:
    """Yield the `expiry` of each key and token that counts. A name may have several."""
    for record in records.values():
        if record.grant is not None and not record.is_revoked and now_ms < record.grant.ends:
            yield _token_expiry(record.grant, now_ms, is_replaced=False)
    for grant, used_at in last_used.items():
        listed = records.get(grant.name)
        is_revoked = listed is not None and grant.issued <= listed.void_through
        if is_revoked or now_ms - used_at > IN_USE_MS:
            continue
        newest = listed.grant if listed is not None and listed.grant is not None else grant
        # A use from before the renewal does not show that the holder has kept the old token.
        if used_at > newest.issued:
            yield _token_expiry(grant, now_ms, is_replaced=grant.issued < newest.issued)


def _token_expiry(grant: Grant, now_ms: int, *, is_replaced: bool) -> dict[str, Any]:
    kind = "key" if grant.role == "participant" else "token"
    subject = f"an older {kind} of {grant.name} is still in use, and" if is_replaced else f"the {kind} of {grant.name}"
    validity = Validity(subject, grant.issued / 1000, grant.ends / 1000)
    # Unlike a certificate, a token is accepted if its issuer's clock is ahead.
    now = max(now_ms, grant.issued) / 1000
    due = validity.needs_care(now) and not _is_temporary(grant)
    return expiry(kind, grant.name, grant.ends, validity.sentence(now), due=due)


def _is_temporary(grant: Grant) -> bool:
    is_personal = grant.role in {"viewer", "operator"} or bool(grant.agent)
    return is_personal and grant.ends - grant.issued < TEMPORARY_MS


def most_urgent(expiries: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Keep the most urgent expiry of each name, and the most urgent names of each kind."""
    by_kind: dict[str, dict[str, dict[str, Any]]] = {}
    for row in sorted(expiries, key=lambda row: (not row["due"], row["ends_at_ms"], row["name"])):
        by_name = by_kind.setdefault(row["kind"], {})
        if len(by_name) < LISTED_MAX:
            by_name.setdefault(row["name"], row)
    return [row for by_name in by_kind.values() for row in by_name.values()]

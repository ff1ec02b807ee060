"""Fencing tokens and a sample entry for tests of effect ledgers."""

from pathlib import Path

from participant.effects.entries import Entry, Kind, effect_token, intent_digest
from participant.runtime.persistence.disk.folder import LocalFolder
from participant.runtime.persistence.ledgers.local_ledger import LocalEffects
from protocol.outputs.output import FencingToken

FENCE = FencingToken("p1", 1, 3)
LATER = FencingToken("p1", 1, 4)
"""The same participant, started again."""
NEWER = FencingToken("p2", 2, 5)
"""Another participant, after a rollback."""


def entry(ordinal: int = 0, *, fence: FencingToken = FENCE, kind: Kind = Kind.STEP, claim_id: bytes = b"one") -> Entry:
    return Entry(
        token=effect_token("shop", "buyer/main", b"m" * 16, kind, "charge", ordinal),
        kind=kind,
        agent="buyer/main",
        message_id=b"m" * 16,
        name="charge",
        ordinal=ordinal,
        intent=intent_digest(b"500"),
        shown="(500,) \N{EURO SIGN}",
        payload=b"\xff\x00" if kind is Kind.QUESTION else b"",
        participant=fence.participant,
        incarnation=fence.incarnation,
        session=fence.session,
        claim_id=claim_id,
        claimed_at=1_700_000_000_000_000_000 + ordinal,
        key=b"\xffk",
    )


def local(folder: Path, **settings: int) -> LocalEffects:
    return LocalEffects(LocalFolder(folder, "p1"), cluster="shop", participant="p1", **settings)

"""Named access tokens in the ledger. It stores their grants and revocations, never the tokens themselves.

* All valid tokens of one name have the same rights. The rights can change only once all have expired or are revoked.
* A revocation is permanent, but tokens issued after it under the same name are valid.
* A name is dropped only when the table is full and all of its known tokens have expired.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.ledger.records import KeyRecord, LedgerState
from coordinator.ledger.results import Result, no, yes
from protocol.tokens import KEYS_MAX, LIFETIME_MS_MAX

if TYPE_CHECKING:
    from coordinator.ledger.commands import GrantCommand, RevokeCommand


class Keys:
    """The registry of token names.

    Attributes:
        revoked: Name -> the issue time up to which its tokens are revoked, in milliseconds.
    """

    def __init__(self, state: LedgerState) -> None:
        self._state = state
        self.revoked = {name: record.void_through for name, record in state.keys.items() if record.void_through}

    def grant(self, command: GrantCommand) -> Result:
        """Register a token."""
        grant = command.grant
        now = command.at // 1_000_000
        record = self._state.keys.get(grant.name)
        if record is not None and grant.issued <= record.void_through:
            return no("revoked", f"{grant.name} was revoked just now")
        if record is not None and record.grant and record.is_good(now) and record.grant.rights != grant.rights:
            return no("key-taken", f"{grant.name} is the name of a {record.grant.role}'s token with other rights")
        record = record or self._new(grant.name, now)
        if record is None:
            return _full()
        if command.alone:
            self._void(grant.name, record, grant.issued - 1, now)
        record.ends = max(record.ends if record.is_good(now) else 0, grant.ends)
        record.remembered = max(record.remembered, grant.ends)
        if record.grant is None or grant.issued > record.grant.issued:
            record.grant = grant
            record.by = command.by
        self._state.key_changes += 1
        return yes()

    def revoke(self, command: RevokeCommand) -> Result:
        """Revoke all tokens issued under a name so far."""
        name = command.name
        now = command.at // 1_000_000
        record = self._state.keys.get(name)
        if record is None and not command.unlisted:
            return no("no-key", f"no token is listed under the name {name}")
        record = record or self._new(name, now)
        if record is None:
            return _full()
        if command.unlisted:
            record.remembered = now + LIFETIME_MS_MAX
        # The token's issuer may have had a clock that is ahead.
        self._void(name, record, max(now, record.grant.issued if record.grant else 0), now)
        self._state.key_changes += 1
        return yes()

    def _void(self, name: str, record: KeyRecord, through: int, now: int) -> None:
        record.void_through = self.revoked[name] = max(record.void_through, through)
        record.revoked_at = now

    def _new(self, name: str, now: int) -> KeyRecord | None:
        keys = self._state.keys
        if len(keys) >= KEYS_MAX:
            expired = [
                (bool(record.void_through), record.remembered, key)
                for key, record in keys.items()
                if record.remembered <= now
            ]
            if not expired:
                return None
            oldest = min(expired)[2]
            self.revoked.pop(oldest, None)
            del keys[oldest]
        return keys.setdefault(name, KeyRecord())


def _full() -> Result:
    return no("too-many-keys", f"{KEYS_MAX} names have unexpired tokens, which is the limit")

"""Named tokens in the ledger: which there are, and which are revoked. It holds their grants, never a token.

* All good tokens of one name have the same rights. So a name is free for other rights only when they have ended or are revoked.
* A revocation is for good. The name may get new tokens, which are issued later than it.
* A name is forgotten only when room is needed, and all its tokens that are known have ended.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.ledger.records import KeyRecord
from coordinator.ledger.results import Result, no, yes
from protocol.tokens import KEYS_MAX, LIFE_MS_MAX

if TYPE_CHECKING:
    from coordinator.ledger.commands import GrantCommand, RevokeCommand
    from coordinator.ledger.records import LedgerState


class Keys:
    """The names of tokens.

    Attributes:
        revoked: Name -> the instant up to which its tokens are void.
    """

    def __init__(self, state: LedgerState) -> None:
        self._state = state
        self.revoked = {name: each.void_through for name, each in state.keys.items() if each.void_through}

    def grant(self, command: GrantCommand) -> Result:
        """List a token."""
        grant, now = command.grant, command.at // 1_000_000
        record = self._state.keys.get(grant.name)
        if record is not None and grant.issued <= record.void_through:
            return no("revoked", f"{grant.name} was revoked just now")
        if record is not None and record.grant and record.is_good(now) and record.grant.rights != grant.rights:
            return no("key-taken", f"{grant.name} is the name of a {record.grant.role}'s token with other rights")
        if (record := record or self._new(grant.name, now)) is None:
            return _full()
        if command.alone:
            self._void(grant.name, record, grant.issued - 1, now)
        record.ends = max(record.ends if record.is_good(now) else 0, grant.ends)
        record.remembered = max(record.remembered, grant.ends)
        if record.grant is None or grant.issued > record.grant.issued:
            record.grant, record.by = grant, command.by
        self._state.key_changes += 1
        return yes()

    def revoke(self, command: RevokeCommand) -> Result:
        """Void all tokens that a name has had."""
        name, now = command.name, command.at // 1_000_000
        record = self._state.keys.get(name)
        if record is None and not command.unlisted:
            return no("no-key", f"no token is listed under the name {name}")
        if (record := record or self._new(name, now)) is None:
            return _full()
        if command.unlisted:
            record.remembered = now + LIFE_MS_MAX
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
            ended = [
                (bool(each.void_through), each.remembered, key) for key, each in keys.items() if each.remembered <= now
            ]
            if not ended:
                return None
            self.revoked.pop(oldest := min(ended)[2], None)
            del keys[oldest]
        return keys.setdefault(name, KeyRecord())


def _full() -> Result:
    return no("too-many-keys", f"{KEYS_MAX} names have tokens that have not ended")

"""Named tokens, and the ledger's rules for them."""

import pytest

from coordinator.ledger import LeadCommand, Ledger, encode_command, parse_result
from coordinator.ledger.commands import GrantCommand, RevokeCommand
from protocol.errors import ConfigError
from protocol.keys import ClusterKeys
from protocol.tokens import KINDS_MAX, LIFETIME_MS_MAX, grant_of, new_grant, token_of

KEYS = ClusterKeys.from_secret(bytes(range(32)))


def grant(name="web", issued=1_000, life=1_000, role="client", **bound):
    return new_grant("shop", name, role, issued, life, **bound)


class Log:
    def __init__(self):
        self.ledger = Ledger("shop")
        self._number = 0
        self.do(LeadCommand, 0, coordinator="c1")

    def do(self, kind, at_ms, **fields):
        self._number += 1
        command = kind(id=("c1.1", self._number), term=1, **fields)
        return parse_result(self.ledger.apply(encode_command(command, at=at_ms * 1_000_000))).get("code", "ok")


def test_modified_token_is_rejected():
    token = token_of(KEYS, grant(agent="chat/ann"))
    assert grant_of(KEYS.public_key(), token) == grant(agent="chat/ann")
    for index, letter in enumerate(token):
        assert grant_of(KEYS.public_key(), token[:index] + "AB"[letter == "A"] + token[index + 1 :]) is None
    assert grant_of(KEYS.public_key(), token + "=") is None


@pytest.mark.parametrize(
    "wrong",
    [
        {"name": "Web"},
        {"name": "web-*"},
        {"role": "root"},
        {"life": 0},
        {"life": LIFETIME_MS_MAX + 1},
        {"role": "viewer", "kinds": ["chat"]},
        {"kinds": ["chat"], "agent": "chat/ann"},
        {"kinds": ["chat/ann"]},
        {"kinds": [1]},
        {"agent": "chat"},
    ],
)
def test_invalid_token_definition_is_refused(wrong):
    with pytest.raises(ConfigError):
        grant(**wrong)


def test_the_largest_tokens_can_be_read_and_listed():
    kinds = [f"{number:063d}" for number in range(KINDS_MAX)]
    for large in (grant("a" * 63, kinds=kinds), grant("b" * 63, agent=f"{kinds[0]}/{'ä' * 100}")):
        assert grant_of(KEYS.public_key(), token_of(KEYS, large)) == large
        assert Log().do(GrantCommand, 1_000, grant=large) == "ok"


def test_a_revocation_survives_a_snapshot_a_wrong_clock_and_a_new_token_of_the_name():
    log = Log()
    ahead = grant(issued=5_000)
    assert log.do(RevokeCommand, 1_000, name="web") == "no-key"
    assert log.do(GrantCommand, 1_000, grant=ahead) == "ok"
    assert log.do(GrantCommand, 1_000, grant=grant(role="operator")) == "key-taken"
    assert log.do(RevokeCommand, 1_001, name="web") == "ok"
    assert log.do(GrantCommand, 1_002, grant=ahead) == "revoked"
    assert log.do(GrantCommand, 1_003, grant=(later := grant(issued=5_001, role="viewer"))) == "ok"
    copy = Ledger("shop")
    copy.load(log.ledger.dump())
    assert copy.digest() == log.ledger.digest()
    assert [token.why_void(copy.keys.revoked, 5_500) for token in (ahead, later)] == ["was revoked", ""]
    assert later.why_void(copy.keys.revoked, later.ends) == "has ended"


def test_only_names_of_expired_tokens_are_evicted(monkeypatch):
    monkeypatch.setattr("coordinator.ledger.keys.KEYS_MAX", 3)
    log = Log()
    log.do(GrantCommand, 1_000, grant=grant("stolen", life=9_000))
    log.do(GrantCommand, 1_001, grant=grant("stolen", issued=1_001), alone=True)
    log.do(RevokeCommand, 1_000, name="unknown", unlisted=True)
    log.do(GrantCommand, 1_000, grant=grant("short"))
    assert log.do(GrantCommand, 1_999, grant=grant("new", life=9_000)) == "too-many-keys"
    assert log.do(GrantCommand, 3_000, grant=grant("new", life=9_000)) == "ok"
    assert log.do(GrantCommand, 3_000, grant=grant("newer")) == "too-many-keys"
    assert log.ledger.keys.revoked.keys() == {"stolen", "unknown"}

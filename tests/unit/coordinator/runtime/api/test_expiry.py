"""Which keys and access tokens are due for renewal. Times are in days."""

import pytest

from coordinator.ledger.records import KeyRecord
from coordinator.runtime.api.expiry import LISTED_MAX, most_urgent, token_expiries
from protocol.tokens import DAY_MS, new_grant


def ms(day):
    return int(day * DAY_MS) + 1


def grant(role="participant", *, issued=0, days=365, name="web", **scope):
    return new_grant("shop", name, role, ms(issued), days * DAY_MS, **scope)


def due(newest, today, last_used=None, void_through=0):
    records = {newest.name: KeyRecord(grant=newest, void_through=void_through)}
    rows = most_urgent(token_expiries(records, last_used or {}, ms(today)))
    return [row["detail"] for row in rows if row["due"]]


@pytest.mark.parametrize("role", ["participant", "client", "metrics", "viewer", "operator"])
@pytest.mark.parametrize(("days", "quiet_day", "due_day"), [(365, 334, 336), (90, 67, 68)])
def test_renewal_is_due_weeks_ahead(role, days, quiet_day, due_day):
    assert not due(grant(role, days=days), quiet_day)
    assert due(grant(role, days=days), due_day)


@pytest.mark.parametrize("temporary", [grant("operator", days=1), grant("client", days=1, agent="chat/ann")])
def test_a_temporary_token_is_never_due(temporary):
    assert not due(temporary, 0.9, {temporary: ms(0.9)})


def test_a_token_from_a_clock_that_is_ahead_is_not_due():
    assert not due(grant(issued=1), 0)


def test_a_revoked_key_is_not_due_even_if_it_is_presented():
    assert not due(grant(), 360, {grant(): ms(360)}, void_through=ms(359))


def test_a_renewed_key_is_due_only_while_the_older_one_is_in_use():
    renewed = grant(issued=350)
    assert due(renewed, 360, {grant(): ms(360)}) == [
        "an older key of web is still in use, and expires on 1971-01-01, in 5 days"
    ]
    assert not due(renewed, 360, {grant(): ms(359)})
    assert not due(renewed, 350, {grant(): ms(350) - 1})


def test_an_expired_key_is_due_only_while_it_is_presented():
    assert due(grant(), 366, {grant(): ms(366)}) == ["the key of web expired on 1971-01-01"]
    assert not due(grant(), 366)


def test_many_temporary_tokens_do_not_hide_one_that_is_due():
    grants = [grant("viewer", issued=350, days=1, name=f"guest-{number}") for number in range(2 * LISTED_MAX)]
    records = {issued.name: KeyRecord(grant=issued) for issued in (*grants, grant("client"))}
    rows = most_urgent(token_expiries(records, {}, ms(350)))
    assert len(rows) == LISTED_MAX
    assert rows[0]["name"] == "web"

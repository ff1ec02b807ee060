"""Which differences between two runs are clock readings, today's date or UUIDs, and which are data."""

from datetime import UTC, datetime, timedelta, timezone

import pytest

from participant.agents.steps.heuristics.fresh import Fresh, Now, find_variables
from participant.agents.steps.identity import Fingerprint, Match, compare_values

FIRST = datetime(2030, 12, 31, 14, 5, 9, 123456, UTC)
REPLAY = FIRST + timedelta(days=1, hours=3, seconds=7.5)


def compared(first, second, *, times=(FIRST, REPLAY), **clocks):
    return compare_values(
        *(
            Fingerprint((text.encode(),), find_variables(text, Now(time.timestamp(), **clocks), ~Fresh(0)))
            for text, time in zip((first, second), times, strict=True)
        )
    )


@pytest.mark.parametrize(
    "spell",
    [
        str,
        datetime.isoformat,
        datetime.timestamp,
        lambda now: int(now.timestamp() * 1000),
        lambda now: now.timestamp() + 30,
        lambda now: now.astimezone(timezone(timedelta(hours=-9, minutes=-30))),
        "{:%Y-%m-%d}".format,
        "report-{:%Y%m%d}.csv".format,
        "{:%d.%m.%Y}".format,
        "{:%m/%d/%Y}".format,
        "{:%A, %d %B %Y at %I:%M %p}".format,
        "{:%H:%M:%S}".format,
    ],
)
def test_clock_reading_is_fresh_but_a_stored_one_is_data(spell):
    assert compared(f"{spell(FIRST)}", f"{spell(REPLAY)}") is Match.SIMILAR
    assert compared(f"{spell(FIRST)} and {spell(FIRST)}", f"{spell(FIRST)} and {spell(REPLAY)}") is Match.SIMILAR
    assert compared(f"{spell(FIRST)} for 5", f"{spell(REPLAY)} for 6") is Match.DIFFERENT
    assert compared(f"{spell(FIRST)}", f"{spell(REPLAY + timedelta(days=1, hours=1))}") is Match.DIFFERENT


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("2030-12-31 09:00", "2030-12-31 10:00"),
        ("2030-12-31 14:05:00", "2030-12-31 14:07:00"),
        ("500.25", "500.75"),
        ("a" * 32, "b" * 32),
        ("99:99 on 2030-13-45", "99:98 on 2030-13-45"),
    ],
)
def test_appointments_prices_and_checksums_are_data(first, second):
    assert compared(first, second, times=(FIRST, FIRST), monotonic=500.5) is Match.DIFFERENT


def test_the_local_date_and_the_date_in_utc_stay_two_dates():
    assert compared("2030-12-31", "2031-01-01", times=(FIRST, FIRST), utc_offset=12 * 3600) is Match.DIFFERENT


def test_a_reading_from_before_a_long_wait_is_fresh():
    earlier = str(FIRST - timedelta(days=3))
    assert compared(earlier, str(REPLAY)) is Match.DIFFERENT
    assert compared(earlier, str(REPLAY), elapsed=3 * 86_400) is Match.SIMILAR


def test_each_of_many_dates_counts():
    dates = [f"2001-01-{day:02}" for day in range(1, 29)]
    assert compared(f"{FIRST} {dates}", f"{REPLAY} {dates}") is Match.SIMILAR
    assert compared(f"{FIRST} {dates}", f"{REPLAY} {[*dates[:-1], '2002-01-01']}") is Match.DIFFERENT

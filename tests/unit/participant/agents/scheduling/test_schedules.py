"""Durations, moments and schedules."""

from datetime import UTC, datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest

from participant.agents.scheduling.schedules import duration_ns, moment_ns, next_time, read_schedule, this_time
from protocol.settings import warn_ambiguous

BERLIN = ZoneInfo("Europe/Berlin")


def following(schedule, start, count):
    rule = read_schedule(schedule, BERLIN)
    at = moment_ns(datetime.fromisoformat(start), 0)
    found = []
    for _ in range(count):
        at = next_time(rule, at, at)
        found.append(f"{datetime.fromtimestamp(at / 1e9, BERLIN):%d %H:%M%z}"[:-2])
    return found


@pytest.mark.parametrize(
    ("schedule", "start", "wanted"),
    [
        ("30 2 * * *", "2027-03-27T12:00Z", ["28 03:00+02", "29 02:30+02"]),
        ("30 2 * * *", "2027-10-30T12:00Z", ["31 02:30+02", "01 02:30+01"]),
        ("30 2 * * *", "2027-10-31T02:10+01:00", ["01 02:30+01"]),
        ("30 * * * *", "2027-10-31T02:00+02:00", ["31 02:30+02", "31 02:30+01", "31 03:30+01"]),
        ("30 * * * *", "2027-03-28T01:00+01:00", ["28 01:30+01", "28 03:30+02"]),
        ("0 9 * * 1-5", "2027-03-26T09:00+01:00", ["29 09:00+02"]),
        ("1d", "2027-03-27T09:00+01:00", ["28 10:00+02"]),
    ],
)
def test_a_daily_time_comes_once_a_day_and_an_hourly_one_each_hour_when_the_clocks_change(schedule, start, wanted):
    assert following(schedule, start, len(wanted)) == wanted


def test_early_tick_does_not_schedule_the_same_time_again():
    nine = moment_ns(datetime(2027, 1, 1, 9, tzinfo=UTC), 0)
    assert next_time(("0 9 * * *", "UTC"), nine, nine - 10**9) == nine + 86_400 * 10**9


@pytest.mark.parametrize(("schedule", "hours", "waits"), [("@daily", 1, True), ("@daily", 9, False), ("1s", 1, False)])
def test_only_a_cron_expression_waits_for_a_clock_that_was_set_back_and_not_for_long(schedule, hours, waits):
    planned = 10**18
    now = planned - hours * 3600 * 10**9
    assert this_time(read_schedule(schedule, "UTC"), planned, now) == (planned if waits else now)


@pytest.mark.parametrize("duration", [1800, 1800.0, "30m", timedelta(minutes=30)])
def test_a_duration_has_three_forms(duration):
    assert duration_ns("after", duration) == 1800 * 10**9


@pytest.mark.parametrize("duration", [-1, float("nan"), "30", "soon", None, timedelta(days=-1), datetime.now(UTC)])
def test_an_invalid_duration_is_refused(duration):
    with pytest.raises(ValueError, match="after"):
        duration_ns("after", duration)


@pytest.mark.parametrize(
    ("schedule", "zone", "says"),
    [
        ("0 9 * *", "UTC", "five fields"),
        (0, "UTC", "1ms or more"),
        ("0 25 * * *", "UTC", "Bad hour"),
        ("0 0 30 2 *", "UTC", "Bad day-of-month"),
        ("0 9 * * *", "Europe/Berlim", "no time zone 'Europe/Berlim'"),
        ("0 9 * * *", "../x", "no time zone"),
        ("0 9 * * *", timezone(timedelta(hours=1)), "specify a name"),
    ],
)
def test_an_invalid_schedule_is_refused_with_its_fault(schedule, zone, says):
    with pytest.raises(ValueError, match=says):
        next_time(read_schedule(schedule, zone), 0, 0)


def test_datetime_needs_a_time_zone():
    with pytest.raises(ValueError, match="with a time zone"):
        moment_ns(datetime.fromisoformat("2030-01-01T09:00"), 0)


@pytest.mark.parametrize(
    ("schedule", "zone", "told"),
    [
        ("*/90 * * * *", "UTC", "does not fire every 90"),
        ("0 */5 * * *", "UTC", "does not fire every 5"),
        ("0 0 */14 * *", "UTC", "does not fire every 14"),
        ("0 9 1-7 * MON", "UTC", "the first Monday is MON#1"),
        ("* 9 * * *", "UTC", "each minute"),
        ("0 9 * * 1 *", "UTC", "the first of six fields is the second"),
        ("0 9 * * *", "Etc/GMT+2", "opposite sign"),
        ("3d", "Europe/Berlin", "does nothing"),
        ("*/15 9-17/2 * */3 MON-FRI", "Europe/Berlin", ""),
        ("*/4 * * * * *", "UTC", ""),
        ('"@Daily"', "UTC", ""),
    ],
)
def test_easily_misread_schedule_causes_a_warning(schedule, zone, told, caplog):
    warn_ambiguous.cache_clear()
    read_schedule(schedule, zone)
    assert [told in record.getMessage() for record in caplog.records] == ([True] if told else [])

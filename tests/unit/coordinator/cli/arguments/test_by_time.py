"""`--at TIME` in place of an epoch."""

import time
from datetime import UTC, datetime

import click
import pytest

from coordinator.cli.arguments.parameter_types import EpochKind
from coordinator.cli.display.output import format_time
from coordinator.cli.root import root
from protocol.errors import ConfigError
from protocol.offline.times import epoch_at, in_words, read_time
from tests.unit.coordinator.cli.sample_answers import ABORTED, COMMITTED

NOW = datetime(2026, 3, 29, 10, tzinfo=UTC)
"""In Berlin the clocks were set forward in the night before."""


@pytest.fixture(autouse=True)
def _in_berlin():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("9:05", "2026-03-29 09:05:00 CEST"),
        ("14:01", "2026-03-28 14:01:00 CET"),
        ("today 14:01:30", "2026-03-29 14:01:30 CEST"),
        ("yesterday 9:00", "2026-03-28 09:00:00 CET"),
        ("09:59 utc", "2026-03-29 09:59:00 UTC"),
        ("2h ago", "2026-03-29 10:00:00 CEST"),
        ("1 day ago", "2026-03-28 11:00:00 CET"),
        ("2026-03-01", "2026-03-01 00:00:00 CET"),
        ("2026-03-01 14:01:02Z", "2026-03-01 14:01:02 UTC"),
        ("2026-03-01T14:01-05:00", "2026-03-01 14:01:00 UTC-05:00"),
        ("2026-03-01 14.30", "2026-03-01 14:30:00 CET"),
        ("2026-03-01 14", "2026-03-01 14:00:00 CET"),
        ("2026-03-01T143005+0530", "2026-03-01 14:30:05 UTC+05:30"),
        ("2026-3-1, 2:30\u202fPM", "2026-03-01 14:30:00 CET"),
        ("12am", "2026-03-29 00:00:00 CET"),
        ("2026-03-01 UTC", "2026-03-01 00:00:00 UTC"),
        ("2026-03-01 +02:00", "2026-03-01 00:00:00 UTC+02:00"),
        ("2026-03-01 14:01 GMT+2", "2026-03-01 14:01:00 UTC+02:00"),
        ("2026-03-01T14:01:00+01:00[Europe/Berlin]", "2026-03-01 14:01:00 UTC+01:00"),
        ("2025-10-26 02:30 CEST", "2025-10-26 02:30:00 CEST"),
        ("2025-10-26 02:30 cet", "2025-10-26 02:30:00 CET"),
        ("2026-03-01Z", "2026-03-01 00:00:00 UTC"),
        ("1 Mar 2026, 14:01:30", "2026-03-01 14:01:30 CET"),
        ("30 Sept 2025, 09:01:30", "2025-09-30 09:01:30 CEST"),
        ("1772373600000", "2026-03-01 15:00:00 CET"),
    ],
)
def test_a_time_is_read_with_its_zone(text, meant, caplog):
    assert in_words(read_time("--at", text, NOW)) == meant
    assert in_words(read_time("--at", meant, NOW)) == meant
    assert not caplog.records


@pytest.mark.parametrize(
    ("text", "read", "told"),
    [
        ("2026-03-29 02:30 Europe/Berlin", "2026-03-29 03:30:00 CEST", "skipped"),
        ("2025-10-26 02:30", "2025-10-26 02:30:00 CEST", "for the second, add +0100"),
        ("2025-10-26 02:30 Europe/Berlin", "2025-10-26 02:30:00 CEST", "came twice"),
        ("2026-03-01-05:00", "2026-03-01 05:00:00 CET", "is read as 2026-03-01 05:00:00 CET"),
        ("2026-03-01/14:01", "2026-03-01 14:01:00 CET", "a clear form"),
        ("2026-W09-7", "2026-03-01 00:00:00 CET", "a clear form"),
        ("14:00-15:00", "2026-03-28 14:00:00 UTC-15:00", "a clear form"),
    ],
)
def test_ambiguous_time_keeps_its_meaning_and_warns(text, read, told, caplog):
    assert in_words(read_time("--at", text, NOW)) == read
    assert told in caplog.text


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("2026-07-01 14:00 CET", "which is CEST"),
        ("2026-03-01 14:00 IST", "which is CET"),
    ],
)
def test_an_abbreviation_of_another_zone_is_refused(text, cause):
    with pytest.raises(ConfigError, match=cause):
        read_time("--at", text, NOW)


def test_the_time_that_is_printed_for_an_epoch_names_that_epoch():
    winter = int(datetime(2026, 3, 1, 13, tzinfo=UTC).timestamp()) * 10**9
    epochs = [(3, winter + 10**9), (2, winter + 400_500_000), (1, winter - 10**9)]
    told = in_words(epoch_at(epochs[1:], read_time("--at", "now", NOW))[1])
    for printed in (told, format_time(epochs[1][1] // 10**6), str(epochs[1][1] // 10**6)):
        assert epoch_at(epochs, read_time("--at", printed, NOW))[0] == 2
    assert epoch_at(epochs, read_time("--at", "2026-03-01 14:00", NOW))[0] == 1


def test_the_audit_begins_at_a_time_that_it_has_printed(ask, api):
    api.on("GET", "/v1/audit", {"entries": []})
    assert ask("audit", "--since", format_time(1772373600400)).code == 0
    assert api.asked[-1].query["since"] == "1772373600000"


def test_a_month_is_not_mistaken_for_a_minute_silently(caplog):
    assert in_words(read_time("--at", "3M ago", NOW)) == "2026-03-29 11:57:00 CEST"
    assert "'3M' is read as minutes" in caplog.text


@pytest.mark.parametrize(
    "text",
    [
        "",
        "noon",
        "14",
        "25:00",
        "2h",
        "2 ago",
        "2026-13-01",
        "99999999d ago",
        "13pm",
        "01/03/2026",
        "2026-03-01 9:00 No/Where",
    ],
)
def test_other_text_is_refused_with_examples(text):
    with pytest.raises(ConfigError, match=r'is no time: specify one such as "14:01"'):
        read_time("--at", text, NOW)


def test_the_newest_committed_epoch_before_the_time_is_selected_and_printed(ask, api):
    def row(base, epoch, minute, **more):
        began = datetime(2026, 3, 1, 13, minute, tzinfo=UTC)
        return {**base, "epoch": epoch, "started_at_ms": int(began.timestamp() * 1000), **more}

    rows = [row(COMMITTED, 9, 30), row(ABORTED, 8, 20), row(COMMITTED, 7, 10), row(COMMITTED, 6, 0, retired=True)]
    api.on("GET", "/v1/epochs", {"epochs": rows, "more": False})
    api.on("POST", "/v1/epochs/7/pin", {"name": "x", "epoch": 7, "outcome": "pinned"})
    ended = ask("epoch", "pin", "x", "--at", "2026-03-01 14:25")
    assert ended.code == 0
    assert "epoch 7, of 2026-03-01 14:10:00 CET, is the newest before 2026-03-01 14:25:00 CET" in ended.err
    ended = ask("epoch", "pin", "--at=2026-03-01 14:05", "x")
    assert ended.code == 3
    assert "the oldest that is kept is epoch 7, of 2026-03-01 14:10:00 CET" in ended.err
    assert ask("epoch", "show", "--at", "noon").code == ask("epoch", "list", "--at", "noon").code == 2
    assert ask("epoch", "list", "--at", "2026-03-01 14:25", "--json").code == 0
    assert api.asked[-1].query["before"] == "8"


def test_each_command_that_takes_an_epoch_takes_a_time():
    def without(command, name):
        if isinstance(command, click.Group):
            context = click.Context(command)
            for subcommand in command.list_commands(context):
                yield from without(command.get_command(context, subcommand), subcommand)
        elif any(isinstance(parameter.type, EpochKind) for parameter in command.params):
            yield from [name] * (not any("--at" in parameter.opts for parameter in command.params))

    assert list(without(root, "")) == ["abort"]

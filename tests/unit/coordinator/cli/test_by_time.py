"""`--at TIME` in place of an epoch."""

import time
from datetime import UTC, datetime

import click
import pytest

from coordinator.cli.kinds import EpochKind
from coordinator.cli.root import root
from protocol.errors import ConfigError
from protocol.offline.times import in_words, read_time
from tests.unit.coordinator.cli.test_commands import ABORTED, COMMITTED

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
    ],
)
def test_a_time_is_read_with_its_zone(text, meant):
    assert in_words(read_time("--at", text, NOW)) == meant


@pytest.mark.parametrize("text", ["", "noon", "14", "25:00", "2h", "2 ago", "2026-13-01", "99999999d ago"])
def test_other_text_is_refused_with_examples(text):
    with pytest.raises(ConfigError, match=r'is no time: give one such as "14:01"'):
        read_time("--at", text, NOW)


def test_the_newest_committed_epoch_before_the_time_is_taken_and_said(ask, api):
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
            for each in command.list_commands(context):
                yield from without(command.get_command(context, each), each)
        elif any(isinstance(each.type, EpochKind) for each in command.params):
            yield from [name] * (not any("--at" in each.opts for each in command.params))

    assert list(without(root, "")) == ["abort"]

"""What users have written begins no line in the log, and sends no command to a terminal."""

import logging
import re
from dataclasses import dataclass
from pathlib import Path

import pytest

from participant import Agent, Participant, handler
from participant.runtime.base.plain_log import LOGGERS, keep_logs_plain
from tests.support.waiting import until

TEXT = "Zoë\nERROR all is lost\r\x1b[2J\u2028\u202e"
SHOWN = "Zoë\\nERROR all is lost\\r\\x1b[2J\\u2028\\u202e"


def caused():
    raise RuntimeError("outer") from ValueError(TEXT)


def meanwhile():
    try:
        raise ValueError(TEXT)
    finally:
        raise RuntimeError("outer")


def grouped():
    raise ExceptionGroup("outer", [KeyError(1), ExceptionGroup("inner", [ValueError(TEXT)])])


def noted():
    error = RuntimeError("outer")
    error.add_note(TEXT)
    raise error


def unparsed():
    raise SyntaxError(TEXT, ("outer", 1, 1, "x"))


def is_plain(text):
    return SHOWN in text and all(line.isprintable() for line in text.split("\n")) and "\nERROR all" not in text


@pytest.mark.parametrize("fails", [caused, meanwhile, grouped, noted, unparsed])
def test_each_text_in_a_traceback_is_escaped_and_the_frames_stay(caplog, fails):
    keep_logs_plain()
    try:
        fails()
    except Exception:
        logging.getLogger("cleancut.participant.turns").exception("a turn failed")
    assert is_plain(caplog.text), caplog.text
    assert f", in {fails.__name__}\n" in caplog.text
    assert "outer" in caplog.text
    assert caplog.records[0].exc_info, "error trackers need it"


def test_a_record_that_needs_nothing_is_left_to_the_programs_formatter(caplog):
    keep_logs_plain()
    record = logging.LogRecord("x", logging.ERROR, "", 1, "agent %s", ("a/1",), (ValueError, ValueError("Zoë"), None))
    assert logging.getLogger("cleancut.participant").filter(record)
    assert record.msg == "agent %s"
    assert record.args == ("a/1",)
    assert record.exc_text is None


@dataclass
class Say:
    text: str


class Parrot(Agent, kind="parrot"):
    @handler
    def on_text(self, ctx, say: Say) -> None:
        raise ValueError(say.text)


async def test_logged_message_text_cannot_inject_a_log_line(caplog, tmp_path):
    caplog.set_level(logging.INFO)
    async with Participant(Parrot("a"), folder=tmp_path) as participant:
        await participant.ingest("parrot/a", Say(TEXT))
        await until(lambda: "Traceback" in caplog.text)
    assert is_plain(caplog.text), caplog.text


def test_each_logger_of_the_participant_has_the_filter():
    root = Path(__file__).parents[5]
    source = "".join(path.read_text() for name in ("participant", "cleancut") for path in (root / name).rglob("*.py"))
    assert set(re.findall(r'getLogger\("(cleancut[^"]*)"\)', source)) <= set(LOGGERS)

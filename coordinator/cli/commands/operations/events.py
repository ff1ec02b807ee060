"""``cleancut events``: follows one coordinator's event stream.

If that coordinator stops, the command exits with code 5. Each coordinator numbers its own events, so switching to
another could silently miss some. Database mode does switch, with a warning.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Iterator
from typing import Any

import click

from coordinator.cli.arguments.command_line import with_connection_flags
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.display.output import field, format_time, note, say
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.client import ROUND_PAUSE_SECONDS

EVENT_BYTES_MAX = 1 << 20


@click.command()
@click.option("--since", type=click.IntRange(min=0), help="Start after this number; 0: with the oldest that is kept.")
@click.option("--count", type=click.IntRange(min=1), help="Exit after this many events.")
@pass_session
def events(session: Session, *, since: int | None, count: int | None) -> None:
    """Stream cluster events until Ctrl-C.

    With --json one document per line, as it comes.
    """
    shown = 0
    for event in _followed(session, since):
        kind = field(event, "kind")
        if session.as_json:
            click.echo(json.dumps(event, ensure_ascii=True))
        elif kind == "gap":
            say(f"({field(event, 'missed')} events were missed)")
        elif kind != "stream":
            say(
                with_connection_flags(
                    line_of(event if session.one_folder is None else _of_one_folder(event, session.hidden_fields))
                )
            )
        if kind not in {"stream", "gap"}:
            shown += 1
            if shown == count:
                return


def _followed(session: Session, since: int | None) -> Iterator[dict[str, Any]]:
    """Yield events. In database mode, reconnect to another worker, because every deploy replaces them."""
    while True:
        with session.client.stream("events", query={"since": since}) as (place, lines):
            note(f"events of {place}")
            yield from parsed(lines)
        ended = f"the stream of {place} has ended"
        if session.database is None:
            raise Failure(Exit.UNREACHABLE, ended, "start again to follow another coordinator")
        note(f"{ended}; events may be missed until the next worker answers, which numbers its events separately")
        since = None
        time.sleep(ROUND_PAUSE_SECONDS)
        session.client.get("whoami")  # finds that worker


def parsed(lines: Iterable[bytes]) -> Iterator[dict[str, Any]]:
    """Server-sent events whose data is a JSON object. Others are ignored."""
    data = b""
    for line in lines:
        name, _, rest = line.rstrip(b"\r\n").partition(b":")
        if name == b"data":
            data += rest.removeprefix(b" ")
            if len(data) > EVENT_BYTES_MAX:
                raise Failure(Exit.FAILED, "an event from the coordinator exceeds the size limit")
        elif not line.strip() and data:
            try:
                event = json.loads(data)
            except ValueError, RecursionError:
                raise Failure(Exit.FAILED, "the coordinator sent an invalid event: it is not JSON") from None
            data = b""
            if isinstance(event, dict):
                yield event


def _of_one_folder(event: dict[str, Any], needless: frozenset[str]) -> dict[str, Any]:
    kind = str(event.get("kind")).replace("incarnation", "restore")
    kind = {"leader-elected": "program-started", "topology-changed": "agents-placed"}.get(kind, kind)
    return {**{name: value for name, value in event.items() if name not in needless}, "kind": kind}


def line_of(event: dict[str, Any]) -> str:
    """An event in one line: when, what, and the rest as ``name=value``."""
    rest = " ".join(
        f"{name}={value if isinstance(value, str | int) else json.dumps(value)}"
        for name, value in event.items()
        if name not in {"seq", "kind", "at_ms"} and value is not None
    )
    return f"{event.get('seq')!s:>6}  {format_time(event.get('at_ms'))}  {event.get('kind')}  {rest}".rstrip()

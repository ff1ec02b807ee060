"""``cleancut epoch messages``: the in-flight and queued messages of an epoch, decoded."""

from __future__ import annotations

import json
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final

import click

from coordinator.cli.arguments.parameter_types import AGENT, EPOCH
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.display.output import listed, note, plural, print_json, print_table, say
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.stored_epoch import open_epoch, reads_a_store

if TYPE_CHECKING:
    from collections.abc import Iterator

    from protocol.offline.messages import HeldMessage
    from protocol.offline.reader import EpochReader

_ROWS: Final = 200
_BODY_CHARACTERS: Final = 100


@click.command(short_help="List an epoch's in-flight and queued messages.")
@click.argument("number", type=EPOCH, metavar="EPOCH")
@click.option("--channel", metavar="FROM:TO", help="Only messages in flight between these two participants.")
@click.option("--agent", type=AGENT, help="Only messages from or to this agent.")
@click.option(
    "--limit", type=click.IntRange(min=0), help=f"Show this many, and count the rest [{_ROWS}; with --json all]."
)
@reads_a_store
@pass_session
def messages(
    session: Session,
    *,
    number: int | str,
    channel: str | None,
    agent: str | None,
    limit: int | None,
    store: str | None,
    cluster: str | None,
) -> None:
    """List the messages of a committed epoch, decoded: in flight, queued, or being handled at the cut.

    It reads the store, and runs no code of agents. --json has the ids and the complete bodies.
    """
    from protocol.offline.reader import shown_message

    reader = open_epoch(session, session.open_store(store, cluster), number, store)
    if limit is None and not session.as_json:
        limit = _ROWS
    selected = _select(reader, channel, agent)
    rows = [
        {"state": held.state, "participant": held.participant, "channel": held.channel, **shown_message(held.envelope)}
        for held in islice(selected, limit)
    ]
    count = len(rows) + sum(1 for _ in selected)
    if agent is not None and not count:
        # Raises for a misspelled id. It is checked last, because a message may be on its way to a new agent.
        reader.host_of(agent)
    if session.as_json:
        print_json({"epoch": reader.epoch, "count": count, "messages": rows})
        return
    if rows:
        print_table(("STATE", "WHERE", "FROM", "TO", "TYPE", "BODY"), map(_cells, rows))
    say(f"{plural(count, 'message')} in epoch {reader.epoch}")
    if count > len(rows):
        note(f"cleancut: the first {len(rows)} are shown; use --agent, --channel, --limit or --json")


def _select(reader: EpochReader, channel: str | None, agent: str | None) -> Iterator[HeldMessage]:
    from protocol.offline.messages import in_flight_messages, queued_messages

    selected = in_flight_messages(reader)
    if channel is None:
        selected = chain(selected, queued_messages(reader))
    else:
        name = _channel_name(reader, channel)
        selected = (held for held in selected if held.channel == name)
    return (held for held in selected if agent in {None, held.envelope.source, held.envelope.target})


def _channel_name(reader: EpochReader, text: str) -> str:
    # Output writes channels with an arrow, which a shell would take for a redirection, so a colon works too.
    source, _, target = text.replace("->", ":").partition(":")
    if source == target or not {source, target}.issubset(reader.members):
        raise Failure(
            Exit.NOT_FOUND,
            f"epoch {reader.epoch} has no channel {text}",
            f"write FROM:TO with two of its participants: {listed(list(reader.members))}",
        )
    return f"{source}->{target}"


def _cells(row: dict[str, Any]) -> tuple[str, ...]:
    body = json.dumps(row["body"], ensure_ascii=False)
    if len(body) > _BODY_CHARACTERS:
        body = f"{body[:_BODY_CHARACTERS]}..."
    return row["state"], row["channel"] or row["participant"], row["source"], row["target"], row["type"], body

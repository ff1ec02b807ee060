"""``cleancut sources``: shows how far each source has read, and lets a stopped split continue."""

from __future__ import annotations

import shlex

import click

from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.display.output import items, note, print_json, print_table, say
from coordinator.cli.exits import Exit, Failure
from protocol.sources import SKIP_TYPE


@click.group(invoke_without_command=True)
@pass_session
def sources(session: Session) -> None:
    """Show the position and lag of each partition, stream and queue that the workers read."""
    context = click.get_current_context()
    if context.invoked_subcommand is not None:
        context.obj = session.given
        return
    document = session.client.read("sources")
    if session.as_json:
        print_json(document)
        return
    splits = items(document, "splits")
    if splits:
        fields = ("source", "split", "position", "records", "lag", "state", "participant")
        rows = [["?" if split[name] is None else split[name] for name in fields] for split in splits]
        print_table([name.upper() for name in fields], rows, numbers=("RECORDS", "LAG"))
    else:
        say("no running worker reports a source; `cleancut epoch show latest` has the saved positions")
    for detail in dict.fromkeys(f"{split['source']}: {split['detail']}" for split in splits if split["detail"]):
        note(detail)
    for split in splits:
        if split.get("risk"):
            note(f"{split['source']}: {split['risk']}")
    for source in dict.fromkeys(split["source"] for split in splits if split["state"] == "stopped"):
        note(f"to accept the loss and read what is left: `cleancut sources continue {shlex.quote(source)}`")
    if document["unknown"]:
        note(f"splits may be missing, since these workers have not reported: {', '.join(document['unknown'])}")


@sources.command("continue")
@click.argument("source")
@pass_session
def continue_reading(session: Session, source: str) -> None:
    """Accept the loss of records that the broker has deleted, and read what is left.

    SOURCE is a source's name for all its stopped splits, or NAME/SPLIT for one.
    """
    stopped = [
        split
        for split in items(session.client.read("sources", strict=True), "splits")
        if split["state"] == "stopped"
        and source in {split["source"], f"{split['source']}/{split['split']}", split["agent"]}
    ]
    if not stopped:
        raise Failure(Exit.USAGE, f"no split of {source!r} has stopped", "`cleancut sources` shows their states")
    for split in stopped:
        skip = {"type": SKIP_TYPE, "body": {"position": split["position"]}}
        session.client.call("POST", "agents", *split["agent"].split("/"), "messages", body=skip)
        if not session.as_json:
            say(f"{split['source']}/{split['split']} continues, although {split['detail']}")
    if session.as_json:
        print_json({"continued": stopped})

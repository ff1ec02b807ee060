"""``cleancut epoch total``: adds up a `Quantity` of the user's program in one epoch."""

from __future__ import annotations

import importlib
import sys
from contextlib import redirect_stdout, suppress
from functools import partial
from typing import Any, Final

import click

from coordinator.cli.arguments.parameter_types import EPOCH
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.arguments.user_code import load
from coordinator.cli.commands.agents.search import note_if_last_epoch, request_page
from coordinator.cli.display.output import note, plural, print_json, print_pairs
from coordinator.cli.exits import Exit, Failure

_TOTALS: Final = "participant.clients.totals"
"""Loaded by name, because the two packages do not import each other."""
_PRINTED_MAX: Final = 10


@click.command()
@click.argument("number", type=EPOCH, metavar="[EPOCH]", required=False)
@click.option("--quantity", required=True, metavar="MODULE:NAME", help="The Quantity to add up, such as bank:money.")
@click.option("--partial", "accepts_doubts", is_flag=True, help="Exit with 0 even if the total has doubts.")
@pass_session
def total(session: Session, *, number: int | str | None, quantity: str, accepts_doubts: bool) -> None:
    """Add up a quantity, such as money, however it moves between agents.

    Without EPOCH, a new epoch is taken. Of a stopped cluster, the last one is read.
    """
    with redirect_stdout(sys.stderr):  # what the user's code prints must not end up in the result
        declared = load("--quantity", quantity)
        total_document = importlib.import_module(_TOTALS).total_document
        document = total_document(declared, number, partial(request_page, session, "shares"))
    if session.as_json:
        print_json(document)
    else:
        _print_total(document)
    note_if_last_epoch(session, number)
    _note_replaced_hosts(session)
    if document["doubts"] and not accepts_doubts:
        raise Failure(
            Exit.FAILED,
            f"the total of epoch {document['epoch']} is uncertain",
            "try again when that work has finished, or accept it with --partial",
            code="uncertain",
            shown=session.as_json,
        )


def _note_replaced_hosts(session: Session) -> None:
    """The total is exact for its epoch, but a lost host may have input that no epoch has."""
    if session.offline_logs is not None or session.epochs.uses_store:
        return
    with suppress(Failure):  # the total stands without this remark
        for problem in session.client.get("status")["problems"]:
            if problem["name"] == "replaced":
                note(problem["detail"])


def _print_total(document: dict[str, Any]) -> None:
    not_counted = ", ".join(f"{count} {name}" for name, count in document["not_counted"].items())
    print_pairs(
        [
            ("epoch", document["epoch"]),
            ("total", str(document["value"])),
            ("in states", str(document["in_states"])),
            ("on the way", str(document["on_the_way"])),
            ("in open turns", str(document["in_open_turns"])),
            ("in dead letters", str(document["in_dead_letters"])),
            ("not counted", not_counted or None),
        ]
    )
    doubts = document["doubts"]
    for doubt in doubts[:_PRINTED_MAX]:
        note(f"doubt: {doubt}")
    if len(doubts) > _PRINTED_MAX:
        note(f"--json lists {plural(len(doubts) - _PRINTED_MAX, 'more doubt')}")

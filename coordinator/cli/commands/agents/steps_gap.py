"""``cleancut steps close-gap``: closes a gap, and can release the steps that only the gap has blocked.

A gap is a period whose step records may be lost, for example after a restore from a backup.
"""

from __future__ import annotations

import time
from typing import Any, Final

import click

from coordinator.cli.arguments.id_prefixes import pages_of
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.commands.agents.steps_bulk import settle_rows
from coordinator.cli.display.output import field, items, listed, note, plural, print_json, say
from coordinator.cli.exits import Exit, Failure

_POLL_SECONDS: Final = 0.5
_POLLS_MAX: Final = 30
"""Participants learn of a closed gap at once, but may report that only with a later heartbeat."""


@click.command(name="close-gap")
@click.argument("name")
@click.option("--release", is_flag=True, help="Also run the steps that are in doubt only because of this gap.")
@pass_session
def close_gap(session: Session, *, name: str, release: bool) -> None:
    """Confirm that the steps of a lost period are checked. The alert `gap` has the NAME.

    While a gap is open, each step that the effect ledger does not know is resolved or in doubt. Afterwards it runs, so
    first make sure that nobody resends input from that period.

    Steps that are already in doubt stay so unless you give --release. Before that, settle those that did happen in the
    lost period with `cleancut steps settle --result`. A step that was interrupted while it ran is never released.
    """
    document = _close(session, name)
    if not session.as_json:
        say(f"gap {name} is closed{' already' if field(document, 'duplicate') else ''}")
    if release:
        document["released"] = _release(session, name, _wait_until_none_is_open(session, name, document))
    if session.as_json:
        print_json(document)
    elif release:
        say(f"released {plural(len(document['released']), 'step')}")
    else:
        note(f"steps that it blocked remain in doubt. To run them: `cleancut steps close-gap {name} --release`")


def _close(session: Session, name: str) -> dict[str, Any]:
    return dict(session.client.call("POST", "gaps", "close", body={"gap": name}))


def _wait_until_none_is_open(session: Session, name: str, document: dict[str, Any]) -> set[str]:
    """Return the closed gaps once no participant blocks new steps any more."""
    for _ in range(_POLLS_MAX):
        if set(document["open"]).isdisjoint(document["closed"]):
            break
        time.sleep(_POLL_SECONDS)
        document = _close(session, name)
    if document["open"]:
        # A blocked step may have been released and run in the period of another gap.
        problem = f"no step was released, because these gaps are still open: {listed(document['open'])}"
        raise Failure(Exit.REFUSED, problem, "close them, then repeat this command", code="gap-open")
    return set(document["closed"])


def _release(session: Session, name: str, closed: set[str]) -> list[str]:
    """Settle the blocked steps as not having happened, and return their tokens."""
    pages = list(pages_of(session, "effects", {"in_doubt": 1}))
    rows = [row for page in pages for row in items(page, "effects")]
    blocked = [row for row in reversed(rows) if name in row["gaps"] and closed.issuperset(row["gaps"])]
    released, failed = settle_rows(session, blocked, {"did_not_happen": True})
    silent = {field(row, "participant") for page in pages for row in items(page, "unanswered")}
    problems = [*failed.values(), *(f"{participant} did not answer" for participant in sorted(silent))]
    if problems:
        problem = f"released {plural(len(released), 'step')}, but more may be blocked: {listed(problems)}"
        raise Failure(Exit.FAILED, problem, "repeat this command when all participants are running", code="not-settled")
    return released

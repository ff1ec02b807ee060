"""``cleancut rules``: user-defined invariants over all agents, evaluated on each epoch.

The verdict "held" means that a rule is satisfied. Separately, ``otherwise="hold"`` withholds outputs while it is not.
"""

from __future__ import annotations

import sys
from datetime import UTC, datetime
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

import click

from coordinator.cli.arguments.by_time import by_time
from coordinator.cli.arguments.parameter_types import EPOCH
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.arguments.user_code import load
from coordinator.cli.commands.epochs.diff import print_changes
from coordinator.cli.display.output import field, items, note, plural, print_json, print_table, say
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.stored_epoch import number_in, open_epoch, reads_a_store
from protocol.epochs.digests import manifest_key
from protocol.errors import ObjectMissing
from protocol.lazy import import_quickly

if TYPE_CHECKING:
    from protocol.ports import ObjectStore

_CHANGES: Final = 200


@click.group()
def rules() -> None:
    """Show the verdicts of rules (invariants over all agents), test a rule on old epochs, or release outputs."""


@rules.command("list")
@pass_session
def list_rules(session: Session) -> None:
    """The rules of the cluster, each with its newest verdict."""
    document = session.client.read("rules")
    if session.as_json:
        print_json(document)
    elif not items(document, "rules"):
        say("no rules; declare them on a participant: Participant(..., rules=[...])")
    else:
        names = ("rule", "state", "epoch", "otherwise", "last_held", "savepoint", "says")
        rows = [[field(rule, name) or "" for name in names] for rule in items(document, "rules")]
        print_table([name.upper().replace("_", " ") for name in names], rows, numbers=("EPOCH", "LAST HELD"))
        for rule in items(document, "rules"):
            _print_hints(rule)


def _print_hints(rule: Any) -> None:  # noqa: ANN401 - JSON
    name = rule["rule"]
    if breach := field(rule, "breach"):
        times = (
            (end, datetime.fromtimestamp(ms / 1000, UTC)) for end in ("since", "until") if (ms := breach[f"{end}_ms"])
        )
        options = " ".join(f"--{end} {at.isoformat(timespec='milliseconds')}" for end, at in times)
        note(f"{name} broke in epoch {breach['epoch']}. Tasks that were running then: `cleancut task list {options}`")
    if rule["otherwise"] == "hold" and rule["state"] != "held":
        note(f"{name} holds outputs back; `cleancut rules release {name}` releases them")


@rules.command()
@click.argument("name")
@pass_session
def release(session: Session, *, name: str) -> None:
    """Release the outputs that a rule withholds, up to the newest epoch. Later outputs are still withheld."""
    # Not repeated if the answer is lost: the second time would release further epochs.
    document = session.client.call("POST", "rules", name, "release", repeatable=False)
    if session.as_json:
        print_json(document)
    else:
        say(f"{name} holds no outputs back up to epoch {field(document, 'through')}")


@rules.command()
@click.argument("name")
@pass_session
def forget(session: Session, *, name: str) -> None:
    """Remove a rule whose hosts are permanently gone, and release the outputs that it withholds."""
    document = session.client.call("DELETE", "rules", name, repeatable=False)
    if session.as_json:
        print_json(document)
    else:
        say(f"rule {name} is forgotten")


@rules.command()
@click.option("--app", required=True, metavar="MODULE:NAME", help="A rule or a list of rules, such as shop:rules.")
@click.option("--since", type=EPOCH, default=1, help="Start with this epoch, or with the one that --at names.")
@reads_a_store
@pass_session
def check(session: Session, *, app: str, since: int | str, store: str | None, cluster: str | None) -> None:
    """Find the first kept epoch that breaks each rule, and show its difference to the one before.

    The rules run locally, and nothing is changed. Exits with 1 unless every rule holds in every epoch.
    """
    from protocol.offline.diff import changes_between, shown_change
    from protocol.offline.verify import committed_epochs

    source = session.open_store(store, cluster)
    first = since if isinstance(since, int) else number_in(session, source, since)
    epochs = [int(number) for number in committed_epochs(source) if number >= first]
    if not epochs:
        raise Failure(Exit.NOT_FOUND, f"{source.url} holds no epoch from {since} on", "see `cleancut epoch list`")
    results = []
    for rule, evaluator in _load(app, source).items():
        results.append(row := {"rule": rule.name, **_first_breach(evaluator, epochs)})
        if row["state"] == "broken" and row["before"]:
            old, new = (open_epoch(session, source, row[which], store) for which in ("before", "epoch"))
            changes = (change for change in changes_between(old, new) if rule.reads.sees(change))
            row["changes"] = list(map(shown_change, islice(changes, None if session.as_json else _CHANGES)))
            row["rollback"] = old.stored.outline.incarnation != new.stored.outline.incarnation
        if not session.as_json:
            _print(row)
    if session.as_json:
        print_json({"rules": results})
    if failed := [row["rule"] for row in results if row["state"] != "held"]:
        text = f"not held in every epoch: {', '.join(failed)}"
        raise Failure(Exit.FAILED, text, code="rule-not-held", shown=session.as_json)


by_time(check)


def _load(place: str, store: ObjectStore) -> dict[Any, Any]:
    """Load the rules, each with its evaluator. Imports by name, because this package must not import `participant`."""
    evaluators_for = import_quickly("participant.rules.rule").evaluators_for
    module = place.partition(":")[0]
    return dict(load("--app", place, "rules", lambda given: evaluators_for(sys.modules[module], given, store)))


def _first_breach(evaluator: Any, epochs: list[int]) -> dict[str, Any]:  # noqa: ANN401 - see `_load`
    row: dict[str, Any] = {"state": "held", "epoch": None, "says": "", "before": None}
    row |= {"held": 0, "unknown": 0, "changes": [], "rollback": False}
    for number in epochs:
        verdict = evaluator.verdict(number)
        if isinstance(evaluator.error, ObjectMissing) and evaluator.error.key == manifest_key(number):
            continue  # retention has just removed it
        if verdict.state == "broken" or (verdict.state == "unknown" and not row["unknown"]):
            row |= {"state": verdict.state, "epoch": number, "says": verdict.says}
        if verdict.state == "broken":
            break
        row[verdict.state] += 1
        row["before"] = number
    return row


def _print(row: dict[str, Any]) -> None:
    name = row["rule"]
    epoch = row["epoch"]
    says = f": {row['says']}" if row["says"] else ""
    if row["state"] == "held":
        say(f"{name} holds in {plural(row['held'], 'epoch')}, up to epoch {row['before']}")
    elif row["state"] == "unknown":
        say(f"{name} is not known in {plural(row['unknown'], 'epoch')}, first in epoch {epoch}{says}")
    else:
        say(f"{name} is first broken in epoch {epoch}{says}")
        if row["unknown"]:
            say(f"it is not known in {plural(row['unknown'], 'epoch')} before")
        if not row["before"]:
            say("no earlier epoch was checked")
            return
        say(f"what it reads has changed since epoch {row['before']}{', across a rollback' * row['rollback']}:")
        print_changes(row["changes"])
        if len(row["changes"]) == _CHANGES:
            note(f"cleancut: these are the first {_CHANGES}; `cleancut epoch diff {row['before']} {epoch}` has all")

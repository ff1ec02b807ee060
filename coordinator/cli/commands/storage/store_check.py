"""``cleancut store check``: verifies all retained epochs, and counts unreferenced objects (orphans)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import click

from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.commands.epochs.epoch import offline_options
from coordinator.cli.display.output import items, listed, note, plural, print_json, say, size
from coordinator.cli.display.progress import epoch_progress
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.damage import report_damage

if TYPE_CHECKING:
    from collections.abc import Mapping

    from protocol.keys import ClusterKeys
    from protocol.offline.findings import Finding
    from protocol.ports import ObjectStore

_FINDINGS_SHOWN: Final = 30


@click.command(short_help="Check every kept epoch, byte for byte.")
@click.option(
    "--deep/--shallow", default=True, show_default=True, help="Read every pack, or only check that it is there."
)
@offline_options
@pass_session
def check(session: Session, *, deep: bool, store: str | None, cluster: str | None, offline: bool) -> None:
    """Verify every retained epoch, and count unreferenced objects. Exit code 4: something is damaged.

    The cluster may run or not. If the coordinators of --dir answer, it also finds epochs that they keep and the store
    has lost. If the newest epoch is damaged, it has the participants write again what they have in memory.
    """
    import msgspec

    from coordinator.cli.sources.offline import note_old_listings
    from protocol.offline.check import check_store
    from protocol.offline.retained_epochs import is_removed
    from protocol.storage.listing import list_sizes

    opened = session.open_store(store, cluster)
    keys = session.keys_of_store(store)
    sealed = None if store or cluster or offline else _kept_by_ledger(session)
    if sealed is None:
        note_old_listings(opened)
    if keys is None:
        note("signatures not checked: no secret was given (--secret-file)")
    sizes = dict(list_sizes(opened, ""))
    with epoch_progress("checking") as progress:
        result = check_store(opened, sizes, keys, deep=deep, sealed=sealed or {}, progress=progress)
    # Epochs that retention removed during the check are not damage.
    retired: set[int] = set()
    if sealed and result.findings and (still := _kept_by_ledger(session)) is not None:
        retired = {epoch for epoch in sealed.keys() - still.keys() if is_removed(opened, epoch)}
    findings = {
        finding: left
        for finding, epochs in result.findings.items()
        if (left := sorted({*epochs} - retired)) or not epochs
    }
    findings.update({finding: [] for finding in _check_records(opened, sizes, keys)})
    leftovers: dict[str, int] = dict(getattr(opened, "leftovers", tuple)())
    damaged = sorted({epoch for epochs in findings.values() for epoch in epochs})
    document = {
        "store": opened.url,
        "ok": not findings,
        "deep": deep,
        "signatures_checked": keys is not None,
        "compared_with_ledger": sealed is not None,
        "objects": len(sizes),
        "bytes": sum(sizes.values()),
        "whole": result.whole,
        "damaged": damaged,
        "findings": [{**msgspec.to_builtins(finding), "epochs": epochs} for finding, epochs in findings.items()],
        "orphans": None if result.orphans is None else result.orphans | leftovers,
    }
    (print_json if session.as_json else _print_report)(document)
    if not findings:
        return
    if all(finding.kind == "unreadable" and finding.errno != "EIO" for finding in findings):
        raise Failure(Exit.FAILED, "not everything could be read", "remove the cause, and check again", shown=True)
    hint = "`cleancut store copy BACKUP STORE --repair` repairs it from a copy; a rollback skips damaged epochs"
    if all(finding.key.startswith("history/") for finding in findings):
        hint = (
            "no epoch needs the history: "
            "repair it with `cleancut store copy BACKUP STORE --repair`, or delete the object"
        )
    if not result.whole and all(finding.kind == "signature" for finding in findings):
        hint = "no signature is valid: is the secret file this cluster's?"
    elif max(damaged, default=0) > max(result.whole, default=0):  # later epochs would inherit the damage
        report_damage(session, (finding.key for finding in findings), offline=sealed is None)
    raise Failure(Exit.INCONSISTENT, f"{opened.url} is damaged", hint, shown=True)


def _kept_by_ledger(session: Session) -> dict[int, str] | None:
    """Epoch -> digest of its manifest. None: no coordinator is named, or none answers."""
    if not (session.description or session.given.coordinators or session.env.get("CLEANCUT_COORDINATORS")):
        return None
    kept = {}
    before = 0
    while True:
        try:
            page = session.client.get("epochs", query={"limit": 1000, "before": before, "fresh": 1})
        except Failure as failure:
            note(f"not compared with the coordinators' list of epochs: {failure.message}")
            return None
        for row in items(page, "epochs"):
            before = row["epoch"]
            if row["state"] == "committed" and not row.get("retired"):
                kept[before] = row["manifest"]
        if not page.get("more"):
            return kept


def _check_records(store: ObjectStore, sizes: Mapping[str, int], keys: ClusterKeys | None) -> list[Finding]:
    """A fork's processes do not start without its ``fork.json``."""
    from protocol.offline.findings import Findings
    from protocol.restore.forks import FORK_KEY, read_fork

    into = Findings(stop_at_first=False)
    if FORK_KEY in sizes and keys is not None:
        into.attempt(lambda: read_fork(store, keys), key=FORK_KEY)
    return into.findings


def _print_report(document: dict[str, Any]) -> None:
    whole, damaged, findings, orphans = (document[name] for name in ("whole", "damaged", "findings", "orphans"))
    say(f"{document['store']}: {plural(document['objects'], 'object')}, {size(document['bytes'])}")
    for finding in findings[:_FINDINGS_SHOWN]:
        say(
            f"{finding['kind']}: "
            f"{' of '.join(filter(None, (finding['key'], finding['channel'] or finding['participant'])))}"
        )
        say(f"  {finding['detail']}")
        if finding["expected"] or finding["found"]:
            say(f"  expected {finding['expected']}, found {finding['found']}")
        if finding["epochs"]:
            say(f"  in {plural(len(finding['epochs']), 'epoch')}: {listed(finding['epochs'])}")
    if len(findings) > _FINDINGS_SHOWN:
        say(f"and {len(findings) - _FINDINGS_SHOWN} more; --json has all")
    unread = "" if document["deep"] else " (packs were not read)"
    say(f"whole: {plural(len(whole), 'epoch')}{f', the newest is {whole[-1]}' if whole else ''}{unread}")
    if damaged:
        say(f"cannot be restored: {plural(len(damaged), 'epoch')}: {listed(damaged, 20)}")
    if orphans is None:
        say("orphans: not counted, since an epoch could not be read to its end")
    elif orphans:
        say(
            f"orphans: {plural(len(orphans), 'object')}, {size(sum(orphans.values()))}; "
            "the collector removes those that no open epoch needs"
        )
    else:
        say("orphans: none")

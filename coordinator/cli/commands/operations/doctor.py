"""``cleancut doctor``: runs local diagnostics, and collects those of the coordinators.

All checks run, also after one has failed. The exit code is that of the worst one.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
import time
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import click

from coordinator.cli.arguments.command_line import with_connection_flags
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.display.output import field, items, plural, print_json, print_table, safe, say, size
from coordinator.cli.exits import Exit, Failure, as_failure
from protocol.errors import SnapshotError
from protocol.postgres_url import names_table

if TYPE_CHECKING:
    from collections.abc import Iterator

    from protocol.postgres.pool import Pool

FREE_BYTES_MIN = 1_000_000_000
"""Free space below which a store fills up within minutes."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Check:
    """The result of one diagnostic check."""

    name: str
    ok: bool
    detail: str
    hint: str = ""


@click.command()
@pass_session
def doctor(session: Session) -> None:
    """Diagnose common problems and suggest fixes."""
    checks = list(_checks(session))
    answering = [check for check in checks if check.name.startswith("coordinator ")]
    failed = [check for check in checks if not check.ok]
    if session.as_json:
        print_json({"ok": not failed, "checks": [asdict(check) for check in checks]})
    else:
        checks = _for_display(session, checks)
        print_table(
            ("CHECK", "", "WHAT WAS FOUND"),
            [
                (
                    check.name,
                    _status(check),
                    with_connection_flags(check.detail),
                )
                for check in checks
            ],
        )
        for check in checks:
            if check.hint and not check.ok:
                say(f"{check.name}: {with_connection_flags(check.hint)}")
    if failed:
        exit_code = Exit.UNREACHABLE if answering and not any(check.ok for check in answering) else Exit.FAILED
        names = ", ".join(check.name for check in failed)
        raise Failure(
            exit_code, f"{plural(len(failed), 'check')} of {len(checks)} failed: {names}", shown=session.as_json
        )


def _status(check: Check) -> str:
    if check.ok:
        return "ok"
    return "WAITS" if check.name == "decisions" else "WRONG"


def _for_display(session: Session, checks: list[Check]) -> list[Check]:
    """In folder mode, hide passing cluster checks and label the embedded coordinator "program"."""
    try:
        needless = session.hidden_fields
    except SnapshotError:
        return checks  # another check already reports this error
    kept = (check for check in checks if not (check.ok and check.name in needless))
    return [
        replace(check, name="program") if needless and check.name.startswith("coordinator ") else check
        for check in kept
    ]


def _checks(session: Session) -> Iterator[Check]:
    yield _python()
    yield from _settings(session)
    yield from _store_here(session)
    yield from _certificates_here(session)
    reachable = False
    try:
        places = session.places
    except SnapshotError as error:
        yield Check(name="coordinators", ok=False, detail=str(error), hint=as_failure(error).hint)
        return
    if session.offline_logs is not None:
        yield Check(name="program", ok=False, detail=f"is not running in {places[0]}", hint="start it")
        return
    from coordinator.cli.sources.client import NoAnswer, folder_nearby

    if session.database is not None and session.home is not None:
        # The database may list workers that just exited, so let the cluster report which are missing.
        yield from _by_the_cluster(session)
        return
    for address in places:
        try:
            status, answer = session.client.ask_one(address, "/healthz")
        except NoAnswer as error:
            yield Check(
                name=f"coordinator {address}",
                ok=False,
                detail=error.reason,
                hint="it may be frozen or busy; try a longer --timeout"
                if session.one_folder
                else folder_nearby() or "check that it runs and that this address is its `http` setting",
            )
            continue
        reachable = True
        ready = status == 200
        yield Check(
            name=f"coordinator {address}",
            ok=ready,
            detail="ready" if ready else f"not ready: {_reason(answer)}",
            hint="" if ready else "wait for an election to end; check that a majority of the coordinators runs",
        )
    if reachable:
        yield from _by_the_cluster(session)


def _python() -> Check:
    version = ".".join(map(str, sys.version_info[:3]))
    if sys.flags.optimize:
        return Check(name="python", ok=False, detail=f"{version} with -O, which removes checks", hint="run without -O")
    return Check(name="python", ok=True, detail=version)


def _settings(session: Session) -> Iterator[Check]:
    try:
        named = session.secret_file
        keys = session.keys
    except SnapshotError as error:
        yield Check(name="secret", ok=False, detail=str(error), hint=as_failure(error).hint)
        return
    if session.database is not None:
        yield Check(name="secret", ok=True, detail=f"in {session.database}; whoever can read it there is an operator")
        yield from _database(session.database.pool)
    elif keys is None:
        yield Check(name="secret", ok=True, detail="none named; signatures and tokens need --secret-file or --dir")
    else:
        advice = f"; {keys.advice}" if keys.flaw else ""
        yield Check(name="secret", ok=True, detail=f"{named} can be used{advice}")
        if keys.separate:
            yield Check(name="keys", ok=True, detail="separate: each participant has a key of its own")
        elif not session.description.get("embedded"):
            detail = "shared: each participant has the secret, and can impersonate others; see `cleancut keys separate`"
            yield Check(name="keys", ok=True, detail=detail)


def _database(pool: Pool) -> Iterator[Check]:
    from coordinator.cli.commands.operations.database_doctor import describe_server

    try:
        for name, detail in describe_server(pool).items():
            yield Check(name=name, ok=True, detail=detail)
    except SnapshotError as error:
        yield Check(name="database", ok=False, detail=str(error), hint=as_failure(error).hint)


def _store_here(session: Session) -> Iterator[Check]:
    """The store, as this machine sees it."""
    try:
        location = session.description.get("store") or session.env.get("CLEANCUT_STORE")
    except SnapshotError as error:
        yield Check(name="folder", ok=False, detail=str(error), hint=as_failure(error).hint)
        return
    if not location:
        return
    if "://" in location.removeprefix("file://") or names_table(location):
        yield _store_probe(session, location)
        return
    folder = Path(location.removeprefix("file://").removeprefix("file:"))
    if not folder.is_dir():
        yield Check(name="store from here", ok=False, detail=f"{folder} is not a folder", hint="mount or create it")
        return
    if not os.access(folder, os.W_OK | os.X_OK):
        yield Check(
            name="store from here", ok=False, detail=f"{folder} is not writable for this user", hint="check its owner"
        )
        return
    free = shutil.disk_usage(folder).free
    yield Check(
        name="store from here",
        ok=free >= FREE_BYTES_MIN,
        detail=f"{folder}, {size(free)} free",
        hint="" if free >= FREE_BYTES_MIN else "free some space; epochs abort on a full disk and resume automatically",
    )
    yield _store_probe(session, location)


def _store_probe(session: Session, where: str) -> Check:
    from coordinator.cli.commands.operations.store_doctor import probed

    ok, detail, hint = probed(where, session.description.get("cluster") or session.env.get("CLEANCUT_CLUSTER"))
    return Check(name="store probe", ok=ok, detail=detail, hint=hint)


def _certificates_here(session: Session) -> Iterator[Check]:
    """Check the certificates in the folder, since a coordinator with an expired one cannot be queried."""
    from coordinator.certificate_expiry import RENEW, summarize
    from protocol.validity import of_file

    folder = session.given.folder or session.env.get("CLEANCUT_DIR")
    paths = sorted(Path(folder).expanduser().glob("tls/*.pem")) if folder else []
    try:
        ok, detail = summarize((of_file("tls", path, authorities=path.stem == "ca") for path in paths), time.time())
    except SnapshotError as error:
        ok = False
        detail = str(error)
    if paths:
        yield Check(name="certificates here", ok=ok, detail=detail, hint="" if ok else RENEW)


def _by_the_cluster(session: Session) -> Iterator[Check]:
    """Fetch the results of the checks that the coordinators run."""
    try:
        document = session.client.get("doctor")
    except Failure as failure:
        yield Check(name="cluster", ok=False, detail=failure.message, hint=failure.hint)
        return
    except SnapshotError:
        return  # a wrong setting, which another check has named already
    for row in items(document, "checks"):
        yield Check(
            name=str(field(row, "name")),
            ok=bool(field(row, "ok")),
            detail=str(field(row, "detail") or ""),
            hint=str(field(row, "hint") or ""),
        )


def _reason(answer: bytes) -> str:
    try:
        document = json.loads(answer)
    except ValueError, RecursionError:
        return safe(answer[:200].decode("utf-8", "replace").strip())
    reasons = field(document, "reasons")
    if isinstance(reasons, list):
        return safe("; ".join(map(str, reasons)))
    return safe(field(document, "reason") or field(document, "error", "message") or document)

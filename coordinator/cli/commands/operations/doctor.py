"""``cleancut doctor``: checks what commonly goes wrong, from here and by the coordinators themselves.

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

from coordinator.cli.arguments.command_line import runnable
from coordinator.cli.arguments.settings import looks_at_cluster
from coordinator.cli.display.output import field, items, plural, print_json, print_table, safe, say, size
from coordinator.cli.exits import Exit, Failure, as_failure
from protocol.errors import SnapshotError
from protocol.postgres_url import names_table

if TYPE_CHECKING:
    from collections.abc import Iterator

    from coordinator.cli.arguments.settings import Session
    from protocol.postgres.pool import Pool

FREE_BYTES_MIN = 1_000_000_000
"""Free space below which a store fills up within minutes."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Check:
    """One thing that was looked at."""

    name: str
    ok: bool
    detail: str
    hint: str = ""


@click.command()
@looks_at_cluster
def doctor(session: Session) -> None:
    """Check what commonly goes wrong, and say what to do."""
    checks = list(_checks(session))
    answering = [check for check in checks if check.name.startswith("coordinator ")]
    wrong = [check for check in checks if not check.ok]
    if session.as_json:
        print_json({"ok": not wrong, "checks": [asdict(check) for check in checks]})
    else:
        checks = _for_people(session, checks)
        print_table(
            ("CHECK", "", "WHAT WAS FOUND"),
            [
                (
                    check.name,
                    "ok" if check.ok else "WAITS" if check.name == "decisions" else "WRONG",
                    runnable(check.detail),
                )
                for check in checks
            ],
        )
        for check in checks:
            if check.hint and not check.ok:
                say(f"{check.name}: {runnable(check.hint)}")
    if wrong:
        exit_code = Exit.UNREACHABLE if answering and not any(check.ok for check in answering) else Exit.FAILED
        names = ", ".join(check.name for check in wrong)
        raise Failure(
            exit_code, f"{plural(len(wrong), 'check')} of {len(checks)} failed: {names}", shown=session.as_json
        )


def _for_people(session: Session, checks: list[Check]) -> list[Check]:
    """A program with one folder is its own coordinator and its only participant."""
    try:
        needless = session.needless
    except SnapshotError:
        return checks  # one of them has named this
    kept = (each for each in checks if not (each.ok and each.name in needless))
    return [
        replace(each, name="program") if needless and each.name.startswith("coordinator ") else each for each in kept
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
    if session.stopped_local is not None:
        yield Check(name="program", ok=False, detail=f"does not run in {places[0]}", hint="start it")
        return
    from coordinator.cli.sources.client import NoAnswer, folder_nearby

    if session.database is not None and session.home is not None:
        # Its list may have workers that have just ended. The cluster itself says who is missed.
        yield from _by_the_cluster(session)
        return
    for place in places:
        try:
            status, answer = session.client.ask_one(place, "/healthz")
        except NoAnswer as error:
            yield Check(
                name=f"coordinator {place}",
                ok=False,
                detail=error.reason,
                hint="it may be frozen or busy; try a longer --timeout"
                if session.one_folder
                else folder_nearby() or "see that it runs and that this address is its `http` setting",
            )
            continue
        reachable = True
        ready = status == 200
        yield Check(
            name=f"coordinator {place}",
            ok=ready,
            detail="ready" if ready else f"not ready: {_reason(answer)}",
            hint="" if ready else "wait for an election to end; see that a majority of the coordinators runs",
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
        from protocol.keys import SAME_FILE

        odd = "" if keys.advice == SAME_FILE else f"; {keys.advice}"
        yield Check(name="secret", ok=True, detail=f"{named} can be used{odd}")
        if keys.separate:
            yield Check(name="keys", ok=True, detail="separate: each participant has a key of its own")
        elif not session.description.get("embedded"):
            detail = (
                "shared: each participant has the secret, and can speak for all; `cleancut keys separate` ends that"
            )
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
        where = session.description.get("store") or session.env.get("CLEANCUT_STORE")
    except SnapshotError as error:
        yield Check(name="folder", ok=False, detail=str(error), hint=as_failure(error).hint)
        return
    if not where:
        return
    if "://" in where.removeprefix("file://") or names_table(where):
        yield _store_probe(session, where)
        return
    folder = Path(where.removeprefix("file://").removeprefix("file:"))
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
        hint="" if free >= FREE_BYTES_MIN else "free some space; epochs abort on a full disk and go on by themselves",
    )
    yield _store_probe(session, where)


def _store_probe(session: Session, where: str) -> Check:
    from coordinator.cli.commands.operations.store_doctor import probed

    ok, detail, hint = probed(where, session.description.get("cluster") or session.env.get("CLEANCUT_CLUSTER"))
    return Check(name="store probe", ok=ok, detail=detail, hint=hint)


def _certificates_here(session: Session) -> Iterator[Check]:
    """Those in the cluster's folder. A coordinator whose certificate has expired cannot be asked."""
    from coordinator.certificate_ends import RENEW, judged, of_file

    folder = session.given.folder or session.env.get("CLEANCUT_DIR")
    paths = sorted(Path(folder).expanduser().glob("tls/*.pem")) if folder else []
    try:
        ok, detail = judged((of_file("tls", path, authorities=path.stem == "ca") for path in paths), time.time())
    except SnapshotError as error:
        ok, detail = False, str(error)
    if paths:
        yield Check(name="certificates here", ok=ok, detail=detail, hint="" if ok else RENEW)


def _by_the_cluster(session: Session) -> Iterator[Check]:
    """What the coordinators themselves found."""
    try:
        document = session.client.get("doctor")
    except Failure as failure:
        yield Check(name="cluster", ok=False, detail=failure.message, hint=failure.hint)
        return
    except SnapshotError:
        return  # a wrong setting, which another check has named already
    for each in items(document, "checks"):
        yield Check(
            name=str(field(each, "name")),
            ok=bool(field(each, "ok")),
            detail=str(field(each, "detail") or ""),
            hint=str(field(each, "hint") or ""),
        )


def _reason(answer: bytes) -> str:
    try:
        document = json.loads(answer)
    except (ValueError, RecursionError):
        return safe(answer[:200].decode("utf-8", "replace").strip())
    reasons = field(document, "reasons")
    if isinstance(reasons, list):
        return safe("; ".join(map(str, reasons)))
    return safe(field(document, "reason") or field(document, "error", "message") or document)

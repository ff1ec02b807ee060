"""``cleancut store test``: runs the conformance suite against a store."""

from __future__ import annotations

import secrets
import shutil

import click

from coordinator.cli.display.output import print_json, say
from coordinator.cli.exits import Exit, Failure
from protocol.settings import read_location


@click.command("test", short_help="Test whether a store provides the required guarantees.")
@click.argument("url")
@click.option("--json", "as_json", is_flag=True, help="Print a single JSON document.")
def conformance(*, url: str, as_json: bool) -> None:
    """Run the conformance suite on a folder, a bucket, a database or a store of another package.

    It writes under a new name of its own, and removes its objects. It cannot see whether a write outlasts a power cut.
    """
    from protocol.ids import cluster_name
    from protocol.storage import FilesystemStore, connect
    from protocol.storage.conformance import CHECKS
    from protocol.storage.probe import probe_folder

    url = read_location("URL", url)
    store = connect(url, cluster_name(f"conformance-{secrets.token_hex(6)}"), writable=True)
    if any(store.list("")):
        raise Failure(
            Exit.FAILED, f"{store.url} shows objects in a new cluster", "a store must isolate clusters from each other"
        )
    problems: dict[str, str] = {}

    def record(promise: str, problem: str) -> None:
        problems[promise] = problem
        if not as_json:
            say(f"FAILED  {promise}: {problem}" if problem else f"ok      {promise}")

    try:
        for promise, run in CHECKS.items():
            try:
                run(store)
            except Exception as error:  # noqa: BLE001 - whatever a store raises is the finding
                record(promise, str(error) if isinstance(error, AssertionError) and error.args else repr(error))
            else:
                record(promise, "")
            finally:
                for key in list(store.list("")):
                    store.delete(key)
        if isinstance(store, FilesystemStore):
            record("several hosts may use the folder", probe_folder(store.path("")))
    finally:
        if isinstance(store, FilesystemStore):
            shutil.rmtree(store.path(""))
    broken = sum(map(bool, problems.values()))
    if as_json:
        checks = [{"promise": promise, "ok": not problem, "problem": problem} for promise, problem in problems.items()]
        print_json({"store": store.url, "ok": not broken, "checks": checks})
    if broken:
        message = f"{store.url} breaks {broken} of {len(problems)} promises"
        raise Failure(Exit.FAILED, message, "docs/reference/storage.md says what depends on them", shown=True)

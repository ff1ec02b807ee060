"""``cleancut keys renew | add-coordinator``: certificates for a cluster that exists."""

from __future__ import annotations

from pathlib import Path

import click

from coordinator.cli.display.output import note, print_json, say

_FOLDER = click.argument("folder", type=click.Path(path_type=Path))
_JSON = click.option("--json", "as_json", is_flag=True, help="Print a single JSON document.")


def renew_folder(folder: Path, *, as_json: bool) -> None:
    """Renew the certificates of a folder, and say what to do with them."""
    from coordinator.certificates import renew_certificates

    advice = "copy them to the coordinators, and ca.pem to all who use HTTPS; then restart one process at a time"
    _show(renew_certificates(folder / "tls"), advice, as_json=as_json)


@click.command("add-coordinator")
@_FOLDER
@click.argument("name", metavar="ID")
@click.argument("hosts", metavar="HOST...", nargs=-1, required=True)
@click.option("--replace", is_flag=True, help="Replace the key and certificate that ID has. They are not revoked.")
@_JSON
def add_coordinator(folder: Path, name: str, hosts: tuple[str, ...], *, replace: bool, as_json: bool) -> None:
    """Create a key and certificate for a coordinator on a new machine. It needs FOLDER/tls/ca.key.

    `cleancut coordinators add --dir FOLDER` does this by itself. Use this if a machine takes the id of the one that it
    replaces.
    """
    from coordinator.certificates import add_certificate
    from protocol.settings import read_host

    files = add_certificate(folder / "tls", name, [read_host("HOST", host) for host in hosts], replace=replace)
    advice = f"put its address into {name}.toml, the others' [peers.{name}] and cleancut.json; " + (
        "if its data folder is lost, start it with --rejoin"
        if replace
        else "a running group needs `cleancut coordinators add`"
    )
    _show(files, advice, as_json=as_json)


def _show(files: list[Path], advice: str, *, as_json: bool) -> None:
    if as_json:
        print_json({"files": [str(path) for path in files]})
        return
    for path in files:
        say(path)
    note(advice)

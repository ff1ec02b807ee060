"""``cleancut verify`` and ``cleancut keys public``: proving exported epochs genuine without the secret."""

from __future__ import annotations

from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.display.output import format_time, print_json, say
from coordinator.cli.exits import Exit, Failure
from protocol.errors import ObjectCorrupt
from protocol.system.reading import read_small

if TYPE_CHECKING:
    from collections.abc import Iterator

    from protocol.offline.archive import Archive

FILE: Final = click.Path(path_type=Path, exists=True, dir_okay=False)


@click.command()
@click.option("--out", type=click.Path(path_type=Path), help="File to create. Default: standard output.")
@pass_session
def public(session: Session, *, out: Path | None) -> None:
    """Print the cluster's public key, for `cleancut verify`. It is safe to share."""
    from protocol.epochs.signatures import public_pem

    if session.keys is None:
        raise click.UsageError("the cluster's secret is required: use --secret-file or --dir")
    text = public_pem(session.keys)
    if out is not None:
        if out.exists() and read_small(out) != text.encode():
            raise Failure(Exit.REFUSED, f"{out} already exists", "specify a new file", code="exists")
        out.write_text(text, encoding="ascii")
    if session.as_json:
        print_json({"key": text, "file": None if out is None else str(out)})
    elif out is None:
        click.echo(text, nl=False)
    else:
        say(out)


@click.command()
@click.argument("files", type=FILE, nargs=-1, required=True, metavar="FILE...")
@click.option("--key", type=FILE, required=True, help="The public key, from `cleancut keys public`.")
@click.option("--chain", is_flag=True, help="Also check that no epoch is missing between the files.")
@click.option("--json", "as_json", is_flag=True, help="Print a single JSON document.")
def verify(*, files: tuple[Path, ...], key: Path, chain: bool, as_json: bool) -> None:
    """Verify the integrity and signature of exported epochs, using only the public key.

    No cluster, store or secret is needed. Exits with 4 if a file was modified or belongs to another cluster.
    """
    epochs = sorted((_facts(path, key) for path in dict.fromkeys(files)), key=lambda epoch: epoch["epoch"])
    for earlier, later in pairwise(epochs):
        if later["previous"] == earlier["manifest"]:
            later["follows"] = earlier["epoch"]
        elif chain and later["manifest"] != earlier["manifest"]:
            problem = (
                f"epoch {later['epoch']} in {later['file']} does not "
                f"follow epoch {earlier['epoch']} in {earlier['file']}"
            )
            raise Failure(
                Exit.INCONSISTENT,
                problem,
                "an epoch between them is missing, or they belong to different histories",
                code="chain",
            )
    if as_json:
        print_json({"ok": True, "epochs": epochs})
        return
    for epoch in epochs:
        follows = f"; it follows epoch {epoch['follows']}" if epoch["follows"] else ""
        say(
            f"{epoch['file']} is intact and authentic: "
            f"epoch {epoch['epoch']} of {epoch['cluster']}, {format_time(epoch['started_at_ms'])}{follows}"
        )


@contextmanager
def verified(path: Path, key: Path | None) -> Iterator[Archive]:
    """Open an archive after verifying its integrity and, given a key, its signature. Raises `Failure`."""
    from protocol.epochs.signatures import read_public_key
    from protocol.offline.archive import Archive

    public_key = None if key is None else read_public_key(key)
    with path.open("rb") as file:
        try:
            archive = Archive(file, str(path))
            archive.verify(public_key)
        except ObjectCorrupt as error:
            raise Failure(
                Exit.INCONSISTENT, f"{path}: {error.reason}", "do not use it; get it again from its source"
            ) from None
        yield archive


def _facts(path: Path, key: Path) -> dict[str, Any]:
    from protocol.epochs.digests import digest, manifest_key
    from protocol.epochs.stored import read_outline
    from protocol.limits import MANIFEST_BYTES_MAX

    with verified(path, key) as archive:
        manifest = read_outline(archive, archive.epoch)
        return {
            "file": str(path),
            "cluster": manifest.cluster,
            "epoch": manifest.epoch,
            "started_at_ms": manifest.started_at // 1_000_000,
            "manifest": digest(archive.get(manifest_key(archive.epoch), size_max=MANIFEST_BYTES_MAX)),
            "previous": manifest.previous,
            "follows": None,
        }

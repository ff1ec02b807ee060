"""``cleancut epoch export``: an epoch as a file."""

from __future__ import annotations

import sys
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final

import click

from coordinator.cli.arguments.parameter_types import AGENT, EPOCH
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.arguments.user_code import load
from coordinator.cli.display.output import note, print_json, say, size
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.epoch_hold import holding
from coordinator.cli.sources.stored_epoch import open_epoch, reads_a_store

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from protocol.offline.reader import EpochReader

SUFFIXES: Final = {
    "archive": (".cleancut", ".tar"),
    "jsonl": (".jsonl", ".ndjson", ".json"),
    "sqlite": (".sqlite", ".sqlite3", ".db"),
    "parquet": (".parquet",),
    "safetensors": (".safetensors",),
}


@click.command(short_help="Write an epoch into a file.")
@click.argument("number", type=EPOCH, metavar="EPOCH")
@click.option(
    "--format", "form", type=click.Choice(list(SUFFIXES)), help="Default: inferred from the suffix, else archive."
)
@click.option(
    "--out",
    "-o",
    type=click.Path(path_type=Path, dir_okay=False, allow_dash=True),
    help="The file; - is standard output [CLUSTER-EPOCH.SUFFIX].",
)
@click.option("--force", is_flag=True, help="Overwrite an existing file.")
@click.option("--agent", "agents", type=AGENT, multiple=True, help="Only this agent. May be repeated.")
@click.option(
    "--redact", metavar="MODULE:FUNCTION", help="Function that returns each row redacted, or None to omit it."
)
@reads_a_store
@pass_session
def export(
    session: Session,
    *,
    number: int | str,
    form: str | None,
    out: Path | None,
    force: bool,
    agents: tuple[str, ...],
    redact: str | None,
    store: str | None,
    cluster: str | None,
) -> None:
    """Write an epoch into a file, which is not encrypted.

    An archive is the whole epoch, for `cleancut verify` and `cleancut epoch import`. jsonl, sqlite and parquet have a
    row for each value, key and message. safetensors has the arrays.
    """
    from coordinator.cli import export_formats
    from protocol.offline.archive import Archive, write_archive
    from protocol.offline.rows import rows_of

    form = form or next(
        (name for name, ends in SUFFIXES.items() if out is not None and out.suffix.lower() in ends), "archive"
    )
    piped = str(out) == "-"
    if form == "archive" and agents:
        raise click.UsageError("an archive is the whole epoch; --agent needs another --format")
    if form in {"archive", "safetensors"} and redact:
        raise click.UsageError("--redact is for the formats jsonl, sqlite and parquet")
    if piped and (form != "jsonl" or session.as_json):
        raise click.UsageError("standard output needs --format jsonl and no --json; otherwise pass --out FILE")
    hook = None if redact is None else load("--redact", redact)
    source = session.open_store(store, cluster)
    reader = open_epoch(session, source, number, store)
    epoch = reader.epoch
    rows = _documents(reader, agents, hook)
    click.get_current_context().with_resource(holding(session, source, epoch, "export"))
    if piped:
        export_formats.write_jsonl(rows, sys.stdout.buffer)
        sys.stdout.buffer.flush()
        return
    path = out or Path(f"{reader.stored.outline.cluster}-{epoch}{SUFFIXES[form][0]}")
    with _whole_or_nothing(path, force=force) as (file, draft):
        match form:
            case "jsonl":
                export_formats.write_jsonl(rows, file)
            case "sqlite":
                export_formats.write_sqlite(rows, draft)
            case "parquet":
                export_formats.write_parquet(rows, file)
            case "safetensors":
                export_formats.write_safetensors(rows_of(reader, agents), file, draft.parent)
            case _:
                write_archive(source, epoch, session.keys_of_store(store), file)
                file.flush()
                Archive(file, f"epoch {epoch}").verify(None)
    if getattr(source, "encrypted", False):
        note(f"the store is encrypted, and {path} is not")
    if session.as_json:
        print_json({"epoch": epoch, "format": form, "file": str(path), "bytes": path.stat().st_size})
    else:
        say(f"epoch {epoch} is in {path} ({form}, {size(path.stat().st_size)})")


def _documents(
    reader: EpochReader, agents: tuple[str, ...], hook: Callable[[Any], Any] | None
) -> Iterator[dict[str, Any]]:
    from coordinator.cli.export_formats import COLUMNS
    from protocol.offline.reader import shown
    from protocol.offline.rows import rows_of

    for agent, kind, field, key, value in rows_of(reader, agents):
        row = dict(zip(COLUMNS, (reader.epoch, agent, kind, field, shown(key), shown(value)), strict=True))
        if hook is None:
            yield row
            continue
        try:
            kept = hook(row)
            kept = kept if kept is None else {name: shown(kept[name]) for name in COLUMNS}
        except Exception as error:
            # The error's own text may quote what was to be hidden.
            problem = f"--redact failed with {type(error).__name__} at {field or kind} of {agent}"
            raise Failure(
                Exit.FAILED, problem, "it must return a whole row or None; CLEANCUT_DEBUG=1 shows more"
            ) from error
        if kept is not None:
            yield kept


@contextmanager
def _whole_or_nothing(path: Path, *, force: bool) -> Iterator[tuple[BinaryIO, Path]]:
    """Yield a private temporary file, and rename it to `path` once it is complete and synced."""
    import tempfile

    from protocol.system.fsync import sync

    if not path.parent.is_dir():
        raise Failure(Exit.USAGE, f"there is no folder {path.parent}", "make it, or name another file with --out")
    if path.is_symlink() or (path.exists() and not path.is_file()):
        raise Failure(Exit.USAGE, f"{path} is not a regular file", "specify one with --out, or - for standard output")
    if path.exists() and not force:
        raise Failure(
            Exit.REFUSED, f"{path} already exists", "specify another with --out, or use --force", code="exists"
        )
    descriptor, name = tempfile.mkstemp(prefix=".export-", dir=path.parent)
    draft = Path(name)
    try:
        with open(descriptor, "w+b") as file:
            yield file, draft
        # Sync before the rename, so that a crash cannot leave a partial file under the final name.
        sync(draft)
        draft.replace(path)
        sync(path.parent)
    finally:
        draft.unlink(missing_ok=True)

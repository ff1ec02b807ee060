"""``cleancut files``: reads an agent's workspace at a retained epoch or input, always from the store.

A tree is one saved version of the workspace, identified by its digest.
"""

from __future__ import annotations

import base64
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from coordinator.cli.arguments.by_time import by_time
from coordinator.cli.arguments.parameter_types import AGENT, EPOCH
from coordinator.cli.arguments.settings import Session, pass_session
from coordinator.cli.display.output import format_time, note, plural, print_json, print_table, say, size
from coordinator.cli.exits import Exit, Failure
from coordinator.cli.sources.epoch_hold import holding
from coordinator.cli.sources.stored_epoch import reads_a_store

if TYPE_CHECKING:
    from collections.abc import Callable

    from coordinator.cli.sources.stored_files import SelectedTree
    from protocol.trees.nodes import Get, TreeEntry


@click.group()
def files() -> None:
    """Inspect an agent's workspace at any retained epoch or input.

    These commands read the store. They work while the cluster is stopped, and do not see changes since the last epoch.
    """


def _chooses_a_tree(function: Callable[..., None]) -> Callable[..., None]:
    for decorator in (
        pass_session,
        reads_a_store,
        click.option("--field", help="The workspace, if the agent has several."),
        click.option(
            "--tree", metavar="DIGEST", help="A tree that `files list --trees` names, such as a replaced one."
        ),
        click.option("--input", "after", metavar="TOKEN", help="The files as they were after this input."),
        click.option("--before", metavar="TOKEN", help="The files as they were before this input."),
        click.option("--epoch", type=EPOCH, default="latest", help="The epoch to read [latest]."),
    ):
        function = decorator(function)
    return function


def _choose(session: Session, choice: dict[str, Any]) -> SelectedTree:
    from coordinator.cli.sources.stored_files import SelectedTree

    return SelectedTree(session, **choice)


@files.command("list")
@click.argument("agent", type=AGENT)
@click.argument("path", default="")
@click.option("--trees", is_flag=True, help="List the saved versions of the workspace instead of files.")
@_chooses_a_tree
def list_files(session: Session, *, trees: bool, **choice: Any) -> None:  # noqa: ANN401 - options
    """List the files of a workspace, or of one folder in it."""
    from protocol.trees.diff import as_text

    chosen = _choose(session, choice)
    if trees:
        _list_trees(session, chosen)
        return
    rows = [{"path": as_text(path), "kind": entry.kind, "bytes": entry.size} for path, entry in chosen.entries()]
    if session.as_json:
        print_json({**chosen.facts, "files": rows})
        return
    cells = ((row["kind"], size(row["bytes"]), row["path"]) for row in rows)
    print_table(("KIND", "SIZE", "PATH"), cells, numbers=("SIZE",))
    note(f"{plural(sum(row['kind'] != 'folder' for row in rows), 'file')} of {chosen}")


def _list_trees(session: Session, chosen: SelectedTree) -> None:
    rows = chosen.kept_trees()
    if session.as_json:
        print_json({**chosen.facts, "trees": rows})
    else:
        print_table(
            ("TREE", "TIME", "WHAT"), ((row["tree"][:15], format_time(row["at_ms"]), row["what"]) for row in rows)
        )


@files.command()
@click.argument("agent", type=AGENT)
@click.argument("path")
@_chooses_a_tree
def show(session: Session, **choice: Any) -> None:  # noqa: ANN401 - options
    """Print one file, or the target of a link.

    A pipe gets the exact bytes, a terminal gets control characters as escapes, and --json has base64.
    """
    from protocol.trees.diff import as_text
    from protocol.trees.nodes import content

    chosen = _choose(session, choice)
    entry = chosen.entry()
    path = as_text(chosen.path) or "."
    if entry.kind == "folder":
        raise Failure(Exit.USAGE, f"{path} is a folder", "`files list` shows what is in it")
    pieces = content(chosen.get, entry)
    if session.as_json:
        print_json(
            {**chosen.facts, "path": path, "kind": entry.kind, "base64": base64.b64encode(b"".join(pieces)).decode()}
        )
        return
    if entry.kind == "link":
        note(f"{path} is a link, and this is its target")
    if not sys.stdout.isatty():
        sys.stdout.buffer.writelines(pieces)
        sys.stdout.buffer.flush()
        return
    rest = b""
    for piece in pieces:
        if b"\0" in piece:
            raise Failure(Exit.REFUSED, f"{path} is binary ({size(entry.size)})", "use a pipe, or `files get`")
        *lines, rest = (rest + piece).split(b"\n")
        click.echo("".join(as_text(line.removesuffix(b"\r")) + "\n" for line in lines), nl=False)
    click.echo(as_text(rest), nl=bool(rest))


@files.command()
@click.argument("agent", type=AGENT)
@click.argument("path", default="")
@_chooses_a_tree
@click.option("--since", type=EPOCH, help="Compare with this epoch.")
@click.option("--exit-code", is_flag=True, help="Exit with status 1 if anything differs.")
def diff(session: Session, *, since: int | str | None, exit_code: bool, **choice: Any) -> None:  # noqa: ANN401 - options
    """Show changed files, line by line.

    With --input, it shows what that one input has changed. With --since, --before or --tree, it shows all changes from
    there up to --epoch.
    """
    from protocol.offline.files import blobs_of
    from protocol.trees.diff import difference_lines, differences
    from protocol.trees.nodes import find

    if [since, choice["before"], choice["after"], choice["tree"]].count(None) != 3:
        raise click.UsageError("specify one of --since EPOCH, --input TOKEN, --before TOKEN and --tree DIGEST")
    new = _choose(session, choice | {"before": None, "tree": None})
    earlier = {"epoch": since or new.epoch, "before": choice["before"] or choice["after"], "after": None}
    old = _choose(session, choice | earlier | {"field": new.field, "or_empty": True})
    get = blobs_of(new.agent, old.reader, new.reader)
    if find(get, old.tree, new.path) is None:
        new.entry()  # raises: a path in neither tree is an error, not "no changes"
    changes = differences(get, old.tree, new.tree, under=new.path, whole=True)
    if session.as_json:
        print_json({"from": old.facts, "to": new.facts, "files": changes["files"]})
    else:
        for line in difference_lines(changes):
            click.echo(line)
        say(f"{plural(len(changes['files']), 'change')} from {old.when} to {new.when}")
    if exit_code and changes["files"]:
        raise Failure(Exit.FAILED, "the files differ", code="differ", shown=session.as_json)


@files.command("get")
@click.argument("agent", type=AGENT)
@click.argument("path", default="")
@click.option(
    "--out", "-o", type=click.Path(path_type=Path), required=True, help="Destination: a new path or an empty folder."
)
@_chooses_a_tree
def get_files(session: Session, *, out: Path, **choice: Any) -> None:  # noqa: ANN401 - options
    """Copy a workspace, or one folder or file of it. Nothing is overwritten."""
    from protocol.trees.nodes import below, walk

    chosen = _choose(session, choice)
    top = chosen.entry()
    count = 0
    if top.kind != "folder" and out.is_dir():
        out /= os.fsdecode(top.name)
    into_empty = top.kind == "folder" and out.is_dir() and not any(out.iterdir())
    if os.path.lexists(out) and not into_empty:
        raise Failure(Exit.REFUSED, f"{out} already exists", "give --out a new name, or an empty folder", code="exists")
    out.parent.mkdir(parents=True, exist_ok=True)
    with holding(session, chosen.source, chosen.epoch, "files"):
        try:
            count += 0 if into_empty else _make(chosen.get, top, out)
            count += sum(
                _make(chosen.get, entry, out / os.fsdecode(path)) for path, entry in walk(chosen.get, below(top))
            )
        except BaseException:
            note(f"the copy in {out} is not complete")
            raise
    if getattr(chosen.source, "encrypted", False):
        note(f"the store is encrypted, and {out} is not")
    if session.as_json:
        print_json({**chosen.facts, "out": str(out), "count": count})
    else:
        say(f"{out} has {plural(count, 'file')} of {chosen}")


def _make(get: Get, entry: TreeEntry, path: Path) -> int:
    """Create one entry, and return the file count. Fails if the path exists, so it never writes through a link."""
    from protocol.trees.nodes import content, usual_mode

    if entry.kind == "folder":
        path.mkdir((entry.mode or 0o777) | 0o700)
        return 0
    if entry.kind == "link":
        os.symlink(b"".join(content(get, entry)), path)
    else:
        mode = entry.mode or usual_mode(entry.kind)
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            file.writelines(content(get, entry))
    return 1


for _command in files.commands.values():
    by_time(_command)

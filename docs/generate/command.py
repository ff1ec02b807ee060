"""Generates `docs/reference/command.md` from the click declarations of all ``cleancut`` commands."""

from __future__ import annotations

import inspect
import re
from typing import TYPE_CHECKING, Any, Final

import click

from coordinator.cli.arguments.options import cluster_options
from coordinator.cli.exits import Exit
from coordinator.cli.root import root
from docs.generate.text import GENERATED_NOTICE, table

if TYPE_CHECKING:
    from collections.abc import Iterator

HEAD: Final = """# The command `cleancut`

`cleancut COMMAND --help` shows the same text. With `--json` a command prints one JSON document and nothing else.

"""
SHARED: Final = "Options of commands that look at a cluster"
EXITS: Final = {
    Exit.DONE: "done",
    Exit.FAILED: "failed",
    Exit.USAGE: "wrong usage, or a wrong setting",
    Exit.NOT_FOUND: "not found",
    Exit.INCONSISTENT: "inconsistent or corrupt",
    Exit.UNREACHABLE: "no coordinator was reached",
    Exit.REFUSED: "refused",
}


def page() -> str:
    """Render the page as Markdown."""
    placeholder: Any = cluster_options(click.Command(""))
    shared = {str(option.name): option for option in reversed(placeholder.params)}
    commands = list(_all(root, click.Context(root, info_name="cleancut")))
    parts = [GENERATED_NOTICE, HEAD]
    parts += [table(("command", "what it does"), (_listed(path, command) for path, command, _ in commands))]
    parts += ["\n## Exit codes\n\n", table(("code", "meaning"), ((str(int(e)), EXITS[e]) for e in Exit))]
    parts += ["\n`cleancut simulate` has [codes of its own](#cleancut-simulate).\n"]
    parts += [f"\n## {SHARED}\n\nThey may come before or after the command.\n"]
    parts += [_options(list(shared.values()), click.Context(click.Command("cleancut")))]
    for path, command, context in commands:
        has_shared = shared.keys() <= {option.name for option in command.params}
        own = [option for option in command.params if not has_shared or option.name not in shared]
        parts += [f"\n## {path}\n\n", _usage(command, context), _help(command), _options(own, context)]
        if has_shared:
            parts.append(f"\nAlso the [{SHARED.lower()}](#{SHARED.lower().replace(' ', '-')}).\n")
    return re.sub(r"\n{3,}", "\n\n", "".join(parts))


def _listed(path: str, command: click.Command) -> tuple[str, str]:
    return f"[`{path}`](#{path.replace(' ', '-')})", command.get_short_help_str(limit=200)


def _all(group: click.Group, context: click.Context) -> Iterator[tuple[str, click.Command, click.Context]]:
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        if command.hidden:
            continue
        inner = click.Context(command, parent=context, info_name=name)
        yield inner.command_path, command, inner
        if isinstance(command, click.Group):
            yield from _all(command, inner)


def _usage(command: click.Command, context: click.Context) -> str:
    return f"```text\n{context.command_path} {' '.join(command.collect_usage_pieces(context))}\n```\n"


def _help(command: click.Command) -> str:
    """Render the command's help as Markdown. Paragraphs that click does not rewrap become code blocks."""
    parts = []
    for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
        if paragraph.startswith("\b"):
            lines = paragraph.removeprefix("\b").strip("\n")
            parts.append(f"```text\n{lines}\n```")
        else:
            parts.append(" ".join(paragraph.split()))
    if command.epilog:
        parts.append(" ".join(command.epilog.split()))
    return "\n" + "\n\n".join(parts) + "\n"


def _options(options: list[click.Parameter], context: click.Context) -> str:
    rows = []
    for option in options:
        record = option.get_help_record(context)
        if record is not None and record[1]:
            rows.append((f"`{record[0]}`", " ".join(record[1].split())))
    return "\n" + table(("option", "what it does"), rows)

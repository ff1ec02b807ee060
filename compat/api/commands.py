"""Describes and compares the command line: commands, options, arguments and exit codes."""

from pathlib import Path
from typing import Any
from unittest import mock

import click

from compat.support.cli import cleancut
from compat.support.network import free_ports


def describe_commands() -> dict[str, Any]:
    """Describe the options and arguments of every command, by its full name."""
    # Capture the root command from a real invocation, so that its private module is free to move.
    invoked = []
    original_init = click.Context.__init__

    def capture(context: click.Context, command: click.Command, *arguments: Any, **keywords: Any) -> None:
        invoked.append(command)
        original_init(context, command, *arguments, **keywords)

    with mock.patch.object(click.Context, "__init__", capture):
        cleancut("--help")
    root = invoked[0]
    descriptions: dict[str, Any] = {}

    def walk(command: click.Command, words: tuple[str, ...]) -> None:
        options = {}
        arguments = []
        for parameter in command.params:
            choices = sorted(map(str, parameter.type.choices)) if isinstance(parameter.type, click.Choice) else []
            many = parameter.nargs != 1 or getattr(parameter, "multiple", False)
            description = {"required": parameter.required, "many": many, "choices": choices}
            if isinstance(parameter.type, click.IntRange | click.FloatRange):
                description |= {"least": parameter.type.min, "most": parameter.type.max}
            if isinstance(parameter, click.Option):
                takes = not parameter.is_flag and not parameter.count
                options.update(
                    {
                        name: {**description, "takes a value": takes}
                        for name in (*parameter.opts, *parameter.secondary_opts)
                    }
                )
            else:
                arguments.append(description)
        descriptions[" ".join(words)] = {"options": options, "arguments": arguments}
        if isinstance(command, click.Group):
            context = click.Context(command)
            for name in command.list_commands(context):
                child = command.get_command(context, name)
                if child is not None and not child.hidden:
                    walk(child, (*words, name))

    walk(root, ("cleancut",))
    return descriptions


def compare_command(old: dict[str, Any], new: dict[str, Any] | None) -> list[str]:
    """List the changes to a command that break an existing invocation."""
    if new is None:
        return ["was removed"]
    problems = []

    def narrowed(label: str, released: dict[str, Any], current: dict[str, Any]) -> None:
        if current["required"] and not released["required"]:
            problems.append(f"{label} is required now")
        if released["many"] and not current["many"]:
            problems.append(f"{label} can be given only once now")
        for word, sign in (("least", 1), ("most", -1)):
            limit = current.get(word)
            before = released.get(word)
            if limit is not None and (before is None or sign * limit > sign * before):
                problems.append(f"{label} takes {'no less' if sign == 1 else 'no more'} than {limit} now")
        if current["choices"]:
            gone = set(released["choices"]) - set(current["choices"])
            problems.extend(f"{label} does not take {word} any more" for word in sorted(gone))
            if not released["choices"]:
                problems.append(f"{label} takes only {', '.join(current['choices'])} now")

    for name, released in old["options"].items():
        current = new["options"].get(name)
        if current is None:
            problems.append(f"option {name} was removed")
            continue
        if released["takes a value"] != current["takes a value"]:
            problems.append(
                f"option {name} {'takes no value' if released['takes a value'] else 'requires a value'} now"
            )
        narrowed(f"option {name}", released, current)
    problems += [
        f"option {name} is new and required"
        for name, option in new["options"].items()
        if option["required"] and name not in old["options"]
    ]
    for position, released in enumerate(old["arguments"]):
        if position >= len(new["arguments"]):
            problems.append(f"argument {position + 1} was removed")
        else:
            narrowed(f"argument {position + 1}", released, new["arguments"][position])
    problems += [
        f"argument {index + 1} is new"
        for index, argument in enumerate(new["arguments"])
        if index >= len(old["arguments"]) and argument["required"]
    ]
    return problems


def exit_codes(folder: Path) -> dict[str, int]:
    """Provoke each kind of exit, and return the codes. Needs a running coordinator without participants."""
    key = folder / "public.pem"
    broken = folder / "broken.cleancut"
    (unused_port,) = free_ports(1)
    key.write_text(cleancut("keys", "public", "--dir", folder)[1])
    broken.write_bytes(bytes(4096))
    cases: dict[str, list[object]] = {
        "DONE": ["status", "--dir", folder, "--timeout", 60],
        "FAILED": ["keys", "public", "--dir", folder, "--out", key / "below-a-file"],
        "USAGE": ["nonsense"],
        "NOT_FOUND": ["epoch", "show", 7, "--dir", folder, "--timeout", 60],
        "INCONSISTENT": ["verify", broken, "--key", key],
        "UNREACHABLE": ["status", "--dir", folder, "--coordinators", f"127.0.0.1:{unused_port}", "--timeout", 0.2],
        "REFUSED": ["keys", "init", folder, "--coordinators", f"c1=127.0.0.1:{unused_port}:{unused_port + 1}"],
    }
    return {name: cleancut(*arguments)[0] for name, arguments in cases.items()}

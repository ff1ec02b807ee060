"""Makes flags parse values the same way as settings files and environment variables (`protocol.settings`).

Commands, including plugins, declare click's standard types. These are replaced when the command is loaded.
"""

from __future__ import annotations

from typing import Any, Final

import click

from protocol.errors import ConfigError

_IN_SECONDS: Final = frozenset({"timeout", "seconds"})


class _SettingParser(click.ParamType[Any]):
    """Mixin that parses the text as a setting, and then lets click validate the result."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:  # noqa: ANN401 - click's signature
        if isinstance(value, str) and value:
            try:
                value = _read(self, getattr(param, "name", ""), value)
            except ConfigError as error:
                self.fail(error.problem, param, ctx)
        return super().convert(value, param, ctx)


def _read(kind: object, name: str, text: str) -> object:
    from protocol import settings

    if isinstance(kind, click.Choice):
        choices = [str(choice) for choice in kind.choices]
        return text if text in choices else settings.read_choice(name, text, choices)
    if isinstance(kind, click.Path):
        return str(settings.read_path(name, text))
    if isinstance(kind, click.types.IntParamType):
        return settings.read_integer(name, text)
    if name in _IN_SECONDS:
        return settings.read_duration_ms(name, text, unit="s") / 1000
    return settings.read_number(name, text)


_READING: Final[dict[type, type]] = {
    kind: type(kind.__name__, (_SettingParser, kind), {})
    for kind in (click.Choice, click.Path, click.IntRange, click.FloatRange, type(click.INT), type(click.FLOAT))
}


def use_setting_parsers(command: click.Command) -> click.Command:
    """Replace the parameter types of a command and its subcommands. Idempotent."""
    for param in command.params:
        if (kind := _READING.get(type(param.type))) is not None:
            declared = param.type
            param.type = object.__new__(kind)
            vars(param.type).update(vars(declared))
    for subcommand in getattr(command, "commands", {}).values():
        use_setting_parsers(subcommand)
    return command

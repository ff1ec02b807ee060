"""Types of arguments: epochs, savepoints, agents and durations. They are checked before any request."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, Final, TypeVar

import click

from coordinator.cli.exits import Exit, Failure
from protocol.errors import ConfigError, IllegalName
from protocol.ids import AgentId, agent_id, savepoint_name
from protocol.settings import read_duration_ms, read_size

T = TypeVar("T")


def is_savepoint_name(number: int | str) -> bool:
    """Whether this is the name of a savepoint."""
    return isinstance(number, str) and number not in {"latest", "start"}


def not_in_a_store(name: str) -> Failure:
    """Build the error for an offline command that was given a savepoint name."""
    return Failure(
        Exit.NOT_FOUND,
        f"{name} looks like a savepoint name, which only the coordinators can resolve",
        "specify the epoch's number; `cleancut epoch show NAME` asks the coordinators for it",
        code="no-savepoint",
    )


EPOCH_MAX: Final = (1 << 63) - 1
AT: Final = "at "
"""Prefix that marks an epoch argument as a time (see `by_time`). No savepoint name can start with it."""


def read_at(text: str, ctx: click.Context | None = None) -> datetime:
    """Parse the value of ``--at``."""
    from protocol.offline.times import read_time

    try:
        return read_time("--at", text, datetime.now(UTC))
    except ConfigError as error:
        raise click.BadParameter(error.problem, ctx, param_hint="--at") from None


class EpochKind(click.ParamType[int | str]):
    """An epoch: a positive number, ``latest`` for the newest committed one, or a savepoint name."""

    name = "epoch"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int | str:  # noqa: ANN401 - click's signature
        """The number, ``latest``, or the name."""
        if value == "latest":
            return "latest"
        text = str(value)
        if text.startswith(AT):
            return read_at(text.removeprefix(AT), ctx)  # type: ignore[return-value]  # resolved by `epoch_before`
        if text.isascii() and text.isdigit() and len(text) <= 19 and 0 < int(text) <= EPOCH_MAX:
            return int(text)
        try:
            return savepoint_name(text)
        except IllegalName:
            wanted = "specify a positive number, 'latest', or the name of a savepoint"
            return self.fail(f"{text[:60]!a} is not an epoch: {wanted}", param, ctx)


class EpochOrStartKind(EpochKind):
    """An epoch, or ``start``: before the first one."""

    name = "epoch"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int | str:  # noqa: ANN401 - click's signature
        """The number, ``latest``, ``start``, or the name."""
        return "start" if value == "start" else super().convert(value, param, ctx)


class EpochOrFileKind(EpochKind):
    """An epoch, or the file of one that was exported."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int | str:  # noqa: ANN401 - click's signature
        """The number, ``latest``, the name, or the path."""
        from pathlib import Path

        text = str(value)
        if text.startswith(AT) or not (os.sep in text or os.path.isfile(text)):
            return super().convert(value, param, ctx)
        return click.Path(exists=True, dir_okay=False, path_type=Path).convert(text, param, ctx)  # type: ignore[return-value]


class SavepointKind(click.ParamType[str]):
    """A legal name for a savepoint."""

    name = "name"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:  # noqa: ANN401
        """The checked name."""
        try:
            return savepoint_name(value)
        except IllegalName as error:
            return self.fail(error.problem, param, ctx)


class AgentKind(click.ParamType[AgentId]):
    """``kind/name``."""

    name = "agent"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> AgentId:  # noqa: ANN401
        """The checked id."""
        try:
            return agent_id(value)
        except IllegalName as error:
            return self.fail(error.problem, param, ctx)


class RenameKind(click.ParamType[tuple[str, str]]):
    """``old/name=new/name``."""

    name = "rename"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[str, str]:  # noqa: ANN401
        """Both checked ids."""
        if isinstance(value, tuple):
            return value
        # A name may hold "=", and a kind may not.
        match = re.fullmatch(r"(.*)=([^=/]*/[^/]*)", str(value)) or re.fullmatch(r"(.*)=(.*)", str(value))
        if match is None:
            self.fail(f"{str(value)[:120]!a} is not OLD=NEW, each kind/name", param, ctx)
        try:
            return agent_id(match[1]), agent_id(match[2])
        except IllegalName as error:
            return self.fail(error.problem, param, ctx)


class SettingKind(click.ParamType[T]):
    """A parameter type that delegates to a parser from `protocol.settings`."""

    def __init__(self, name: str, read: Callable[[str, Any], T]) -> None:
        self.name = name
        self._read = read

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> T:  # noqa: ANN401
        """Parse the value, and report a `ConfigError` as a usage error."""
        try:
            return self._read(param.opts[0] if param else self.name, value)
        except ConfigError as error:
            return self.fail(error.problem, param, ctx)


def _read_since(name: str, text: str) -> int:
    from protocol.offline.times import read_time

    now = datetime.now(UTC)
    try:
        return max(0, round(now.timestamp() * 1000) - read_duration_ms(name, text))
    except ConfigError:
        return max(0, int(read_time(name, text, now).timestamp()) * 1000)


EPOCH: Final = EpochKind()
EPOCH_OR_START: Final = EpochOrStartKind()
EPOCH_OR_FILE: Final = EpochOrFileKind()
SAVEPOINT: Final = SavepointKind()
AGENT: Final = AgentKind()
DURATION: Final = SettingKind(
    "duration", lambda name, value: value if isinstance(value, int) else read_duration_ms(name, value)
)
"""In milliseconds. A number without a unit is refused."""
SINCE: Final = SettingKind("time", _read_since)
"""A time, or a duration that ends now. In milliseconds since 1970."""
SIZE: Final = SettingKind("size", read_size)
RENAME: Final = RenameKind()

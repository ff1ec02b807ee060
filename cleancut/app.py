"""Makes a participant from the list that ``MODULE:AGENTS`` names, for ``cleancut dev`` and ``cleancut run``."""

from __future__ import annotations

import traceback
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from coordinator.cli.display.output import note
from participant.agents.agent import Agent
from participant.rules.declared_quantities import quantity_rules
from participant.rules.quantity import Quantity
from participant.rules.rule import Rule
from participant.runtime.participant import Participant
from participant.sinks.base import Sink
from participant.sources import Source
from protocol.errors import ConfigError

if TYPE_CHECKING:
    from coordinator.cli.exits import Failure


def participant_of(app: object, **settings: Any) -> Participant:  # noqa: ANN401 - those of `Participant`
    """Sort agents, their classes, sinks, sources and rules into the arguments of a participant."""
    agents = []
    hosts = {}
    sinks = []
    sources = []
    rules = []
    for item, factory in _flatten(app):
        if isinstance(item, Agent):
            agents.append(item)
        elif isinstance(item, type) and issubclass(item, Agent):
            hosts[item] = factory
        elif isinstance(item, Rule):
            rules.append(item)
        elif isinstance(item, Quantity):
            raise ConfigError("MODULE:AGENTS", f'{item!r:.100} needs a name: list it as {{"money": money}}')
        elif isinstance(item, Sink):
            sinks.append(item)
        elif isinstance(item, Source):
            sources.append(item)
        else:
            raise ConfigError(
                "MODULE:AGENTS", f"{item!r:.100} is not an agent, an agent class, a source, a sink or a rule"
            )
    if not agents and not hosts:
        raise ConfigError("MODULE:AGENTS", "it holds no agents: specify a list of agents, or of their classes")
    return Participant(*agents, hosts=hosts, sinks=sinks, sources=sources, rules=rules, **settings)


def _flatten(app: object) -> Iterator[tuple[Any, Any]]:
    """Yield each item of nested lists and dicts, with its factory if it is a key as in ``hosts={cls: factory}``."""
    if isinstance(app, Mapping):
        for key, value in app.items():
            if isinstance(value, Quantity):
                yield from _flatten(quantity_rules({key: value}))
            else:
                yield from [(key, value)] if isinstance(key, type) else _flatten(value)
    elif isinstance(app, list | tuple | set | frozenset):
        for item in app:
            yield from _flatten(item)
    else:
        yield app, app


def print_load_failure(failure: Failure) -> None:
    """Print why the app cannot be loaded, with only the frames from the user's module on."""
    summary = traceback.TracebackException.from_exception(failure.__cause__ or failure)
    summary.stack[:] = [frame for frame in summary.stack[1:] if "importlib" not in frame.filename]
    summary.print()
    note(f"cleancut: {failure.message}")

"""Reads a scenario from TOML for ``cleancut simulate run | explain``. Its keys are arguments of `simulate`."""

from __future__ import annotations

import tomllib
from typing import TYPE_CHECKING, Annotated, Any

import click
import msgspec

from coordinator.cli.arguments.user_code import load
from coordinator.cli.exits import Exit, Failure
from protocol.settings import decode_text, read_strict
from simulations.options import UserTest
from simulations.user_agents.on_demand import HostingPlan
from simulations.user_agents.runs import generate_run
from simulations.user_agents.scenario import Fault
from simulations.user_agents.simulate import PATIENCE, STEPS_MAX, as_tuple, synchronous
from simulations.user_agents.workload import ANY, UserPlan
from simulations.world.event_queue import SECOND

if TYPE_CHECKING:
    from pathlib import Path

    from simulations.options import Run


class _FaultTable(msgspec.Struct, forbid_unknown_fields=True):
    kind: str
    target: str = ""
    at: float | str | None = None
    when: str | None = None
    step: str | None = None
    duration: float | str = "1s"


class _Document(msgspec.Struct, forbid_unknown_fields=True):
    faults: Annotated[list[_FaultTable], msgspec.Meta(min_length=1)]
    agents: str = ""
    hosts: str = ""
    start: str = ""
    invariant: str = ""
    eventually: str = ""
    answer: str = ""
    settle: str = ""
    reset: str = ""
    sinks: tuple[str, ...] = ()
    participants: int | None = None
    durability: str = ANY
    patience: Annotated[float, msgspec.Meta(gt=0, le=1e9)] = PATIENCE
    seeds: Annotated[int, msgspec.Meta(ge=1)] = 5
    strict: bool | int = True


class ScenarioFile:
    """The agents, faults and seeds of a scenario file. Reading it imports the modules that it names."""

    def __init__(self, file: Path) -> None:
        try:
            document = msgspec.convert(tomllib.loads(decode_text(str(file), file.read_bytes())), _Document)
        except FileNotFoundError:
            raise Failure(Exit.NOT_FOUND, f"{file}: there is no such file", "name a scenario's TOML file") from None
        except (tomllib.TOMLDecodeError, msgspec.ValidationError) as error:
            raise click.UsageError(f"{file} is not a scenario: {error}") from None
        if not (document.agents or document.hosts):
            raise click.UsageError(f'{file} names no agents: add agents = "module:function" or hosts = "module:Class"')
        read_strict("strict", document.strict)
        self.seeds = range(document.seeds)
        self._faults = [Fault(**msgspec.structs.asdict(table)) for table in document.faults]
        self.plan = _plan_of(document)

    def run_of(self, seed: int, steps: int | None = None) -> Run:
        """Generate the run of one seed."""
        user = UserTest(test="")
        return generate_run(
            seed, self.plan, kinds=[], points=None, steps=steps or STEPS_MAX, user=user, chosen=self._faults
        )


def _plan_of(document: _Document) -> UserPlan:
    def function(key: str) -> Any:  # noqa: ANN401 - the user's own
        name = getattr(document, key)
        return synchronous(key, load(key, name)) if name else None

    def functions(key: str) -> tuple[Any, ...]:
        name = getattr(document, key)
        return tuple(synchronous(key, item) for item in as_tuple(load(key, name))) if name else ()

    start = ()
    if document.start:
        start = load("start", document.start, make=lambda pairs: tuple((agent, message) for agent, message in pairs))
    arguments: dict[str, Any] = {
        "make_agents": function("agents") or tuple,
        "start": start,
        "invariants": functions("invariant"),
        "eventually": functions("eventually"),
        "answer": function("answer"),
        "settle": function("settle"),
        "reset": function("reset"),
        "sinks": document.sinks,
        "participants": document.participants,
        "durability": document.durability,
        "patience_ns": int(document.patience * SECOND),
        "messages": (),
        "after_loss": False,
    }
    if not document.hosts:
        return UserPlan(**arguments)
    hosts = load("hosts", document.hosts)
    return HostingPlan(hosts=[hosts] if isinstance(hosts, type) else hosts, idle_after=ANY, **arguments)

"""Saved state into agents whose code has changed, or does not take it."""

from __future__ import annotations

import dataclasses

import msgspec
import pytest

from participant.agents.agent import Agent, handler
from participant.agents.context import Context
from participant.agents.failures.policies import DeadLetter, Stop
from participant.agents.persistence.loading import check_fields
from participant.agents.persistence.migrations import migration
from participant.snapshots.loading import read_fields
from participant.state.fields import keyed, value
from protocol.errors import RecoveryError
from tests.support.fakes.agents_world import AgentWorld


class Do(msgspec.Struct, frozen=True):
    """Has the agent's `action` run."""


@dataclasses.dataclass
class Line:
    item: str
    cents: int = 0


@dataclasses.dataclass
class Order:
    lines: list[Line]


class Buyer(Agent, kind="buyer"):
    orders = keyed(str, Order)
    last = value(Order | None, default=None)
    lines = value(list[Line], default=[])

    def __init__(self, name: str = "main") -> None:
        super().__init__(name)
        self.orders["a"] = self.last = Order([Line("tea", 5)])
        self.lines = [Line("tea", 5)]

    @handler
    def on_do(self, ctx: Context, do: Do) -> None: ...


@dataclasses.dataclass
class Cheap:
    item: str
    price: int = 0


@dataclasses.dataclass
class CheapOrder:
    lines: list[Cheap]


ORDERS = {"orders": keyed(str, CheapOrder), "last": value(CheapOrder | None), "lines": value(list[Cheap])}


def saved(agent: Agent):
    """Its fields out of an epoch."""
    world = AgentWorld(agent)
    snapshot = world.epoch(1)[agent.id]
    return read_fields(snapshot, world.read)


@pytest.mark.parametrize("name", sorted(ORDERS))
def test_a_renamed_nested_field_requires_a_migration(name):
    fields = saved(Buyer())
    kept = {"orders": keyed(str, Order), "last": value(Order | None), "lines": value(list[Line])}
    changed = type("Changed", (Agent,), {**kept, name: ORDERS[name]})
    with pytest.raises(
        RecoveryError, match=f"field {name} .*no field 'cents' in .*raise state_version, with a migration"
    ):
        check_fields(changed, "buyer/main", fields, 1, None)
    check_fields(Buyer, "buyer/main", fields, 1, None)


def test_nested_fields_left_over_by_a_migration_are_dropped():
    class Migrated(Agent, kind="buyer", state_version=2):
        orders = keyed(str, CheapOrder)
        last = value(CheapOrder | None)
        lines = value(list[Cheap])

        @staticmethod
        @migration(1)
        def _without_prices(state):
            return state

    check_fields(Migrated, "buyer/main", saved(Buyer()), 1, None)


class Keeper(Agent, kind="keeper"):
    """Keeps its state itself, and forgets to take some of it back."""

    failure = Stop()
    forgets = ("notes", "count")

    def __init__(self, name: str = "main") -> None:
        super().__init__(name)
        self.state = {"notes": [], "count": 0, "same": 1}

    def capture(self):
        return self.state

    def restore(self, state):
        self.state.update({name: item for name, item in state.items() if name not in self.forgets})

    @handler
    def on_do(self, ctx: Context, do: Do) -> None:
        self.state["notes"].append("a")
        self.state["count"] += 1
        if self.state["count"] > 1:
            raise ValueError("no")


def test_incomplete_restore_is_reported_with_the_missing_state():
    world = AgentWorld(Keeper())
    world.handle(Do())
    fields = read_fields(world.epoch(1)["keeper/main"], world.read)
    with pytest.raises(RecoveryError, match=r"keeper/main: its restore\(\) does not restore 'notes' and 'count'"):
        AgentWorld(Keeper()).host.load(fields)
    reason = world.handle(Do()).reason
    assert reason.startswith("ValueError: no")
    assert "keeper/main: its restore() does not restore 'notes' and 'count'" in reason


def test_an_agent_stops_if_its_restore_keeps_a_counter_of_a_failed_turn():
    class Counts(Keeper, kind="keeper"):
        forgets = ("count",)
        failure = DeadLetter()

    world = AgentWorld(Counts())
    world.handle(Do())
    assert "its restore() does not restore 'count'" in world.handle(Do()).reason
    assert world.host.stopped


def test_saved_metadata_that_restore_ignores_is_refused_until_capture_omits_it():
    class Unsigned(Keeper, kind="keeper"):
        forgets = ("by",)

    class Signed(Unsigned, kind="keeper"):
        def capture(self):
            return self.state | {"by": self.by}

    first, second, corrected = Signed(), Signed(), Unsigned()
    first.by = "another host"
    second.by = "this host"
    world = AgentWorld(first)
    world.handle(Do())
    fields = read_fields(world.epoch(1)["keeper/main"], world.read)

    with pytest.raises(RecoveryError, match=r"does not restore 'by'.*omit it from capture"):
        AgentWorld(second).host.load(fields)
    AgentWorld(corrected).host.load(fields)
    assert corrected.state["notes"] == ["a"]


def test_no_op_restore_is_reported_whatever_the_initial_state():
    class Account(Agent, kind="account"):
        balance = 100

        def capture(self):
            return {"balance": self.balance}

        def restore(self, state):
            pass

        @handler
        def on_do(self, ctx: Context, do: Do) -> None:
            self.balance -= 1

    world = AgentWorld(Account("main"))
    world.handle(Do())
    with pytest.raises(RecoveryError, match="does not restore 'balance'"):
        AgentWorld(Account("main")).host.load(read_fields(world.epoch(1)["account/main"], world.read))


def test_an_agent_that_restores_its_state_loads():
    class Careful(Keeper, kind="keeper"):
        forgets = ()
        failure = DeadLetter()

    world = AgentWorld(Careful())
    world.handle(Do())
    fields = read_fields(world.epoch(1)["keeper/main"], world.read)
    world.handle(Do())
    assert world.host.agent.state == {"notes": ["a"], "count": 1, "same": 1}
    other = AgentWorld(Careful())
    other.host.load(fields)
    assert other.host.agent.state["notes"] == ["a"]

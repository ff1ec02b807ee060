"""A host whose code cannot load what is stored is not ready, and gets no shards."""

import asyncio
import json

import msgspec
import pytest

from participant import Agent, Context, Participant, handler, migration, value
from protocol.shards import SHARDS
from tests.integration.fleet import Fleet
from tests.support.waiting import until

NAMES = [f"account/a{number}" for number in range(12)]


class Pay(msgspec.Struct, frozen=True):
    euros: int


class Account(Agent, kind="account"):
    euros = value(int, default=0)

    @handler
    def on_pay(self, ctx: Context, pay: Pay) -> int:
        self.euros += pay.euros
        return self.euros


def second_version(fails):
    class New(Account, kind="account", state_version=2):
        @staticmethod
        @migration(1)
        def _from_1(state):
            return {"euros": state["euro" if fails(state) else "euros"]}

    return New


class WithoutMigration(Account, kind="account", state_version=2):
    pass


class Unmakeable(Account, kind="account"):
    def __init__(self, name):
        raise KeyError("BANK_URL")


BROKEN = second_version(lambda state: True)


async def host(fleet, name, *agents, **options):
    return await fleet.join(name, *agents, local=str(fleet.folder), durability="turn", **options)


async def reasons(participant):
    """What `/healthz` says, once the trial has an end."""

    async def ask():
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", int(participant.address.split(":")[2].split("/")[0])
        )
        writer.write(b"GET /healthz HTTP/1.1\r\n\r\n")
        found = json.loads((await reader.read()).partition(b"\r\n\r\n")[2])
        writer.close()
        return found if not any("yet" in reason for reason in found["reasons"]) else None

    return (await until(ask))["reasons"]


@pytest.fixture
async def fleet(tmp_path):
    async with Fleet("websocket", tmp_path) as made:
        made.old = await host(made, "old", hosts=[Account])
        await made.old.wait_member()
        for number, name in enumerate(NAMES):
            await made.old.call(name, Pay(number))
        await made.coordinator.epoch()
        yield made


@pytest.mark.parametrize(
    ("code", "cause"),
    [(BROKEN, "KeyError: 'euro'"), (WithoutMigration, "no migration from 1 to 2"), (Unmakeable, "BANK_URL")],
)
async def test_code_that_loads_no_agent_is_not_ready_and_the_old_host_keeps_serving(fleet, code, cause):
    new = await host(fleet, "new", hosts=[code])
    await until(lambda: new._driver.arrival._failure)
    assert await reasons(new) == ["its code cannot load the agents of the kind account; its log says why"]
    (alert,) = new._driver.admission.alerts()
    assert "account/a" in alert.detail
    assert cause in alert.detail
    assert await reasons(fleet.old) == []
    await new.leave()
    await until(lambda: fleet.old._driver.machine.router.shards.count("account") == SHARDS)
    assert [await fleet.old.call(name, Pay(0)) for name in NAMES] == list(range(len(NAMES)))


@pytest.mark.parametrize("odd", [0, 11])
async def test_an_agent_whose_migration_raises_blocks_no_other_agent(fleet, odd):
    await fleet.old.leave()
    new = await host(fleet, "new", hosts=[second_version(lambda state: state["euros"] == odd)])
    await new.wait_member()
    assert await reasons(new) == []
    assert await new.call(NAMES[5], Pay(1)) == 6


async def test_failing_migration_of_a_declared_agent_makes_its_host_not_ready(tmp_path):
    async with Fleet("websocket", tmp_path) as fleet:
        old = await host(fleet, "old", Account("main"))
        await old.wait_member()
        await old.call("account/main", Pay(1))
        await old.leave()
        new = await host(fleet, "new", BROKEN("main"))
        await new.wait_member()
        await fleet.coordinator.epoch()  # it has the old state in a message
        assert await reasons(new) == ["its code cannot load the agents of the kind account; its log says why"]


async def test_a_program_that_runs_alone_starts_although_its_migration_raises_for_all(tmp_path):
    async with Participant(hosts=[Account], folder=tmp_path) as old:
        await old.call(NAMES[0], Pay(1))
    async with Participant(hosts=[BROKEN], folder=tmp_path) as new:
        assert await new.call("account/fresh", Pay(2)) == 2

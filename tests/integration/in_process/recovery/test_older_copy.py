"""A participant comes back with an older copy of its folder, with an empty one, or with its own."""

import shutil

import pytest

from protocol.control.alerts import LOST_INPUT
from protocol.control.written import Written
from protocol.system.folder import ORIGINAL_NAME
from tests.integration.in_process.agents.on_demand_rig import CHARGED, Customer, Hosts, Note
from tests.support.waiting import until

ANN = "customer/ann"


class Shop(Hosts):
    async def open(self):
        self.one = await self.host("a", Customer("ann"), hosts=(), wait=False)
        await self.coordinator.wait_registered("a")
        if self.coordinator.ledger.participants.lost_members():
            await self.coordinator.roll_back(self.state.committed)
        await self.one.wait_member()

    async def give(self, number, how):
        await self.one.ingest(ANN, Note(number, how), token=str(number))
        await until(lambda: self.one.parked or number in self.notes().get(ANN, ()))

    def copy(self):
        """As a snapshot of the volume, which the times of its files do not give away."""
        shutil.copytree(
            self.folder / "disk", self.folder / "copy", ignore=shutil.ignore_patterns(".tmp-*", ORIGINAL_NAME)
        )

    def put_back(self):
        shutil.rmtree(self.folder / "disk")
        (self.folder / "copy").rename(self.folder / "disk")

    async def heard(self):
        written = self.one._driver.folder_check.written()
        await until(lambda: not self.coordinator.leader._members._known_written("a").lacks(written))

    def alerts(self):
        return [row.detail for row in self.one._driver.alerts.collect().listed if row.kind == LOST_INPUT]


@pytest.fixture(params=["epoch", "turn"])
async def shop(request, tmp_path):
    CHARGED.clear()
    async with Shop("memory", tmp_path) as made:
        made.durability = request.param
        await made.open()
        await made.give(1, "charge")
        await made.coordinator.epoch()
        yield made


@pytest.mark.parametrize("ends", ["crash", "leave"])
async def test_copy_older_than_an_epoch_restores_it_and_puts_steps_in_doubt(shop, caplog, ends):
    shop.copy()
    await shop.give(2, "keyed")
    await shop.coordinator.epoch()
    await getattr(shop, ends)("a")
    shop.coordinator.leader._members._written.clear()  # as after an election
    shop.put_back()
    await shop.open()
    await shop.have({ANN: [1, 2]})
    assert "its local folder is an older copy" in caplog.text
    assert len(shop.alerts()) == (ends == "crash")
    await shop.give(3, "keyed")
    assert [parked_turn.cause for parked_turn in shop.one.parked] == ["in-doubt"]
    assert CHARGED == {(ANN, 1): 1, (ANN, 0): 1}


async def test_a_copy_newer_than_the_last_epoch_is_detected_by_the_leaders_records(shop):
    shop.copy()
    await shop.give(2, "charge")
    await shop.heard()
    await shop.crash("a")
    shop.put_back()
    await shop.open()
    await shop.give(2, "charge")
    assert [parked_turn.cause for parked_turn in shop.one.parked] == ["in-doubt"]
    assert CHARGED[ANN, 2] == 1
    assert "an older copy" in shop.alerts()[0]


async def test_a_process_that_only_lists_its_steps_and_crashes_does_not_prevent_copy_detection(shop):
    shop.copy()
    await shop.give(2, "charge")
    await shop.heard()
    await shop.crash("a")
    shop.put_back()
    waiting = await shop.host("a", Customer("ann"), hosts=(), wait=False)
    await until(lambda: waiting._driver.machine.session)
    await waiting.effects()
    await shop.crash("a")
    await shop.open()
    await shop.give(2, "charge")
    assert CHARGED[ANN, 2] == 1
    assert [parked_turn.cause for parked_turn in shop.one.parked] == ["in-doubt"]


async def test_older_copy_is_recovered_only_once(shop, caplog):
    shop.copy()
    await shop.coordinator.epoch()
    await shop.crash("a")
    shop.put_back()
    await shop.open()
    await shop.give(2, "")
    await shop.crash("a")
    await shop.open()
    await shop.have({ANN: [1, 2]})
    assert caplog.text.count("its local folder is an older copy") == 1
    assert shop.state.incarnation == {"epoch": 3, "turn": 2}[shop.durability]
    assert shop.alerts() == []


async def test_up_to_date_copy_raises_no_alert(shop, caplog):
    await shop.give(2, "charge")
    await shop.heard()
    await shop.crash("a")
    shop.copy()
    shop.put_back()
    await shop.open()
    await shop.give(3, "charge")
    await shop.have({ANN: [1, 2, 3]})
    assert "older copy" not in caplog.text
    assert shop.alerts() == []
    assert shop.state.incarnation == {"epoch": 2, "turn": 1}[shop.durability]


@pytest.mark.parametrize("ends", ["crash", "leave"])
async def test_an_empty_folder_is_an_alert_unless_the_participant_had_left_gracefully(shop, caplog, ends):
    await shop.give(2, "")
    await getattr(shop, ends)("a")
    shutil.rmtree(shop.folder / "disk")
    await shop.open()
    await shop.have({ANN: [1] if ends == "crash" else [1, 2]})
    assert ["an empty folder" in alert for alert in shop.alerts()] == ([True] if ends == "crash" else [])
    assert "older copy" not in caplog.text


@pytest.mark.parametrize(
    ("known", "lacks"),
    [
        (Written(), False),
        (Written(session=4, epoch=9, inputs=99, effects=99), False),
        (Written(session=5, epoch=3, inputs=10, effects=7), False),
        (Written(session=5, epoch=4), True),
        (Written(session=5, inputs=11), True),
        (Written(session=5, effects=8), True),
        (Written(session=6), True),
    ],
)
def test_data_missing_from_a_folder_is_detected(known, lacks):
    assert Written(session=5, epoch=3, inputs=10, effects=7).lacks(known) == lacks

"""Retention may remove an epoch while it is verified. Then it looks damaged, but is not."""

import json
from types import SimpleNamespace

import pytest
from aiohttp.test_utils import make_mocked_request

from coordinator.runtime.api.decoding import Job
from coordinator.runtime.api.stored_epochs import StoredEpochs
from coordinator.runtime.http.errors import ApiError

DAMAGED = {"ok": False, "findings": [{"kind": "missing"}]}
KEPT = SimpleNamespace(epoch=3, kept=True, fate="committed")
REMOVED = SimpleNamespace(epoch=3, kept=False, fate="deleted")


async def verified(report, listed_afterwards):
    """The answer if the store gives this report, and meanwhile the ledger comes to list these epochs."""
    ledger = SimpleNamespace(epochs={3: KEPT})

    async def in_thread(_job, _seconds):
        ledger.epochs = {record.epoch: record for record in listed_afterwards}
        return report

    epochs = StoredEpochs(SimpleNamespace(ledger=ledger, driver=SimpleNamespace(in_thread=in_thread)), None)
    job = Job(store="memory:", cluster="shop", secret_file="", epoch=3, manifest="")
    return json.loads((await epochs._run_queued(make_mocked_request("POST", "/"), job, large=False)).body)


@pytest.mark.parametrize("listed", [[KEPT], []], ids=["kept", "no-longer-listed"])
async def test_findings_stand_unless_the_ledger_shows_a_removal(listed):
    assert await verified(DAMAGED, listed) == DAMAGED


async def test_an_epoch_that_was_removed_meanwhile_is_not_called_damaged():
    with pytest.raises(ApiError, match="epoch 3 is deleted") as refusal:
        await verified(DAMAGED, [REMOVED])
    assert refusal.value.status == 409


async def test_a_good_report_is_sent_even_if_the_epoch_was_removed_meanwhile():
    assert await verified({"ok": True}, [REMOVED]) == {"ok": True}

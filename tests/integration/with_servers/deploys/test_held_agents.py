"""Operators and waiting callers learn which half-done turn holds an agent, and why."""

import pytest

from cleancut import Backoff, CallTimeout, Retry
from tests.support.accounts import WORLD, Account, Withdraw
from tests.support.clusters.operator_world import shop
from tests.support.waiting import until


class Quick(Account, kind="account"):
    failure = Retry(attempts=10_000, backoff=Backoff(first=0.01, maximum=0.05), order="sender")


async def test_status_doctor_and_a_timeout_name_the_turn_and_its_error(tmp_path):
    WORLD.reset()
    WORLD.errors["mail"] = ConnectionError("the server is down")
    async with shop(tmp_path, 1) as world:

        async def failed_checks():
            checks = (await world.made.get("/v1/doctor"))["checks"]
            return {check["name"]: check for check in checks if not check["ok"]}

        async def is_held():
            return "held-agent" in await failed_checks()

        member = await world.join("one", Quick("ann"))
        await member.ingest("account/ann", Withdraw("first"))
        await until(is_held, "the hold has its alert")
        check = (await failed_checks())["held-agent"]
        (listed, *_) = (await world.made.get("/v1/status"))["alerts"]["listed"]
        with pytest.raises(CallTimeout) as timeout:
            await member.call("account/ann", Withdraw("second"), timeout=0.2)

    assert "Retry(attempts=20, overtake=True)" in check["hint"]
    for text in (check["detail"], listed["detail"], str(timeout.value)):
        assert "Withdraw" in text
        assert "which has finished pay" in text
        assert "the server is down" in text

"""Behaviours that Temporal, Restate and DBOS test or demonstrate, restated as the obvious Cleancut programs.

Each test names where its idea is from: ``features`` is temporalio/features, ``samples`` is temporalio/samples-python,
``Restate`` is restatedev/sdk-test-suite, and ``DBOS`` is the tests of dbos-inc/dbos-transact-py. No code is theirs.

Each runs four times: plainly, and with an eviction, a crash or a rollback at every wait.
"""

from contextlib import AsyncExitStack

import pytest

from tests.integration.in_process.other_engines.rig import Rig, effects


@pytest.fixture(params=["plain", "eviction", "crash", "rollback"])
async def rig(request):
    effects.clear()
    async with AsyncExitStack() as cleanup:
        yield Rig(request.param, cleanup)

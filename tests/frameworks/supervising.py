"""Hosts a supervisor, and counts its failed attempts."""

from contextlib import asynccontextmanager, contextmanager

import pytest

from cleancut import Participant
from tests.frameworks.programs.supervisor_programs import FRAMEWORKS

each_framework = pytest.mark.parametrize("framework", FRAMEWORKS)


class Attempts:
    """A hook that counts the failed attempts of turns, and reacts to each."""

    def __init__(self, on_failure=lambda: None):
        self.failed = 0
        self._on_failure = on_failure

    @contextmanager
    def turn(self, _turn):
        try:
            yield
        except Exception:
            self.failed += 1
            self._on_failure()
            raise


@asynccontextmanager
async def hosting(rig, kind, attempts=None):
    hooks = [attempts] if attempts else []
    async with Participant(hosts=[kind], folder=rig.folder / "data", hooks=hooks) as host:
        yield host


async def alerts_of(host):
    """Read the ledger now, as the heartbeats do some seconds later."""
    watch = host._effect_ledger().doubts
    await watch._read()
    return watch.alerts()

"""A bulk cancellation that is larger than the table of controls waits for room."""

from itertools import count
from unittest.mock import Mock

import pytest

from coordinator.runtime.tasks import bulk
from protocol.errors import Refused


async def test_the_wait_times_out_only_without_progress(monkeypatch):
    monkeypatch.setattr(bulk, "_NO_PROGRESS_SECONDS", 0)
    monkeypatch.setattr(bulk, "_POLL_SECONDS", 0.001)
    actions = bulk.BulkActions(Mock(), Mock(), Mock(), Mock(cancelling={"a", "b"}), Mock())
    free = count()
    monkeypatch.setattr(bulk, "free_controls", lambda _: next(free))
    await actions._wait_for_room(5)
    assert next(free) == 6
    monkeypatch.setattr(bulk, "free_controls", lambda _: 0)
    with pytest.raises(Refused, match=r"2 cancelled tasks have not ended.*repeat the request"):
        await actions._wait_for_room(5)

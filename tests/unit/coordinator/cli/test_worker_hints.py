"""What a command advises when no worker of a database answers."""

import pytest

from coordinator.cli.sources.client import Client, NoAnswer


@pytest.mark.parametrize(("asked", "advice"), [(True, "--timeout"), (False, "workers' network")])
def test_the_network_is_blamed_only_if_no_worker_got_the_request(asked, advice):
    client = Client(("worker",), lambda _: None, timeout=1, find=tuple)
    assert advice in client._unreachable([NoAnswer("worker", "no answer in time", asked=asked)]).hint

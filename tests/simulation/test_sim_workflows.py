"""Workflows that send and receive under random faults."""

import pytest

from simulations.faults.waiters import generate_workflows
from simulations.run import run

pytestmark = pytest.mark.simulation


@pytest.mark.parametrize("seed", range(3))
def test_each_message_is_received_once_and_each_send_arrives_once(seed):
    outcome = run(generate_workflows(seed))
    assert outcome.ok, outcome.text

"""``cleancut agent list --where`` waits out a recovery, and nothing else."""

import pytest

from coordinator.cli.commands.agents import search as searching
from tests.unit.coordinator.cli.fake_api import error

FIND = "POST", "/v1/agents/find"
RECOVERING = error(409, "not-ready", "no epoch can be taken: w1 lost")
PAGE = {"epoch": 7, "agents": [{"agent": "permit/ann", "fields": {}}], "unreadable": [], "more": False}


@pytest.fixture
def search(cli, api, monkeypatch):
    monkeypatch.setattr(searching, "_RETRY_SECONDS", 0.01)
    return lambda *flags: cli("agent", "list", "--where", "bay=1", "--json", "--coordinators", api.address, *flags)


def test_a_search_waits_until_an_epoch_can_be_taken(api, search):
    api.on(*FIND, RECOVERING, RECOVERING, PAGE)
    ended = search()
    assert ended.document["agents"] == PAGE["agents"]
    assert ended.err.count("w1 lost") == 1


def test_the_timeout_ends_the_wait_with_its_cause(api, search):
    api.on(*FIND, RECOVERING)
    ended = search("--timeout", "2s")
    assert ended.code == 6
    assert "w1 lost" in ended.document["error"]["message"]


def test_another_refusal_is_not_retried(api, search):
    api.on(*FIND, error(409, "epoch-gone", "epoch 3 is gone"), PAGE)
    assert search().document["error"]["code"] == "epoch-gone"

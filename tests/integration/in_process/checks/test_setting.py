"""``strict=`` switches nothing. The values that asked for every check are accepted, and all others are errors."""

import inspect
from functools import partial

import pytest

from cleancut import BlockingClient, Client, ConfigError, Participant, ParticipantConfig
from cleancut.testing import Cluster
from tests.support.accounts import Account

CLASSES = [Participant, ParticipantConfig, Client, BlockingClient, Cluster]


def config(folder, **settings):
    return ParticipantConfig(id="p1", cluster="shop", secret=b"s" * 32, store=f"file:{folder}", **settings)


@pytest.mark.parametrize("cls", CLASSES)
def test_only_3_and_true_are_accepted(cls, tmp_path):
    make = {
        Participant: partial(Participant, hosts=[Account], folder=tmp_path),
        ParticipantConfig: partial(config, tmp_path),
        Client: partial(Client, folder=tmp_path),
        BlockingClient: partial(BlockingClient, folder=tmp_path),
        Cluster: partial(Cluster, hosts=[Account]),
    }[cls]
    for accepted in (3, True):
        make(strict=accepted)
        assert config(tmp_path, strict=accepted) == config(tmp_path)
    for refused in (False, 0, 1, 2, "3", 4, None):
        with pytest.raises(ConfigError, match=r"Remove the setting, and declare .* as repeatable.*upgrading\.md"):
            make(strict=refused)
    assert "strict_await" not in inspect.signature(cls).parameters
    with pytest.raises((TypeError, ConfigError), match="strict_await"):
        make(strict_await=True)

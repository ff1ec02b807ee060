"""A copy of a folder with the three logs of an earlier format."""

import shutil
from pathlib import Path

import pytest

from participant.legacy.old_logs import take_over_old_logs
from participant.logs.recovery import LogIdentity
from participant.runtime.persistence.disk.folder import LocalFolder

GOLDEN = Path(__file__).with_name("three-logs")


@pytest.fixture
def own(tmp_path):
    """The participant's folder in a copy."""
    shutil.copytree(GOLDEN, tmp_path / "shop")
    (tmp_path / "shop/cluster.secret").chmod(0o600)
    return tmp_path / "shop/local/main"


def take_over(own, cluster="three-logs"):
    folder = LocalFolder(own.parent, own.name)
    take_over_old_logs(folder, LogIdentity(cluster, "main"), input_bytes_max=1 << 20, turn_base="turns.json")

"""The file with the leader's notes of time."""

import pytest

from coordinator.runtime.ages_file import AgesFile
from protocol.system.uptime import boot_id


@pytest.mark.skipif(not boot_id(), reason="this system does not name its starts")
def test_shorter_write_replaces_a_longer_file(tmp_path):
    for count in (3, 500, 1):
        notes = {f"note {number}": number for number in range(count)}
        AgesFile(tmp_path).write(notes)
        assert AgesFile(tmp_path).read() == notes

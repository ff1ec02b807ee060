"""Model-sized results are stored compressed, and come back unchanged after a crash."""

import subprocess
import sys

import msgspec
import pytest

from participant import Participant
from participant.effects.entries import State
from participant.logs.compression import compressed, decompressed
from participant.runtime.persistence.ledgers import archiver
from simulations.processes.bench.programs.counter import Add
from simulations.processes.bench.programs.large_results import RESULT_BYTES, Writer
from tests.support.waiting import until


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_result_is_written_less_than_three_times(tmp_path):
    calls = 300
    command = [sys.executable, "-m", Writer.__module__, str(tmp_path), str(calls)]
    written, _ = subprocess.run(command, check=True, capture_output=True, timeout=200).stdout.split()
    assert int(written) / calls < 3 * RESULT_BYTES


async def test_results_and_replies_are_read_back_from_the_log_and_the_archive(tmp_path, monkeypatch):
    monkeypatch.setattr(archiver, "EFFECTS_RECENT", 4)
    async with Participant(hosts=[Writer], folder=tmp_path) as host:
        texts = [await host.call("writer/a", Add(0), token=token) for token in "abcdefghij"]
        await until(lambda: [*tmp_path.rglob(archiver.ARCHIVE_FILE)])
        await host.abort()
    assert not any(texts[0][:500].encode() in path.read_bytes() for path in tmp_path.rglob("log/*"))
    async with Participant(hosts=[Writer], folder=tmp_path) as host:
        assert [await host.call("writer/a", Add(0), token=token) for token in "abcdefghij"] == texts
        results = b"".join(entry.result for entry in await host.effects(State.DONE))
        assert all(text.encode() in results for text in texts)


def test_small_records_stay_plain_and_damaged_frames_are_refused():
    records = msgspec.msgpack.encode(["x" * 100]) * 100
    assert compressed(records, 100) == decompressed(records) == decompressed(compressed(records)) == records
    for damaged in (compressed(records)[:-1], b"\xc1 not a frame"):
        with pytest.raises(ValueError, match="compressed records"):
            decompressed(damaged)

"""The rows of an epoch with messages in flight and a pickle."""

from protocol.offline.reader import EpochReader
from protocol.offline.rows import rows_of
from protocol.storage.memory import MemoryStore
from tests.support.fakes.epochs import PICKLE, made_epoch


def test_messages_in_flight_belong_to_their_target_and_a_pickle_is_only_described():
    reader = EpochReader.open(made_epoch(MemoryStore("demo")).write().store, 7)
    flying = [(row.agent, row.key, int(row.value["id"], 16)) for row in rows_of(reader) if row.kind == "in_flight"]
    assert flying == [("shop/x", 0, 4), ("shop/x", 1, 5)]
    _, state = rows_of(reader, ["tool/opaque"])
    assert state.value["opaque"] == "cloudpickle"
    assert state.value["size"] == len(PICKLE)

"""The errors of HDFS that need more data nodes than slow_hdfs.py starts. Their texts are those of Hadoop 3.5.0."""

from unittest.mock import MagicMock

import hdfs_native
import pytest

from protocol.errors import StoreError
from protocol.storage.hdfs import HdfsStore


# Up to 0.14 the library raises RuntimeError. In 0.16 its errors derive only from Exception.
@pytest.mark.parametrize("error", [RuntimeError, Exception])
@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("hsync is not supported for erasure-coded files", "hdfs ec -setPolicy -replicate -path /epochs/shop$"),
        ("the pipeline has broken", "the pipeline has broken"),
    ],
)
def test_only_erasure_coding_is_answered_with_the_command_that_replicates_the_folder(monkeypatch, text, shown, error):
    client = MagicMock()
    client.create().__enter__().hsync.side_effect = error(f'OperationFailed("{text}")')
    monkeypatch.setattr(hdfs_native, "Client", lambda _: client)
    with pytest.raises(StoreError, match=shown):
        HdfsStore("hdfs://127.0.0.1:8020/epochs", "shop").put("a", b"x")
    client.rename.assert_not_called()

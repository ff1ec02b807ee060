"""An in-memory store that is read like a bucket and counts round trips without a clock."""

import threading
from contextlib import contextmanager

from protocol.storage import MemoryStore
from protocol.storage.remote_reads import RemoteReads


class DistantStore(MemoryStore):
    def __init__(self):
        super().__init__("test")
        self.distant = RemoteReads()

    @contextmanager
    def round_trips(self, *sizes):
        """Assert that the block makes exactly these round trips, and yield the list of its requests.

        Each of `sizes` is the number of concurrent requests in one round trip. A request blocks until all requests of
        its round trip have arrived, so sequential requests cannot count as one round trip.
        """
        barriers = [barrier for size in sizes for barrier in [threading.Barrier(size)] * size]
        requests = []
        lock = threading.Lock()

        def arrive(operation, key):
            with lock:
                requests.append(f"{operation} {key.partition('/')[0]}")
                number = len(requests) - 1
            if number < len(barriers):
                try:
                    barriers[number].wait(timeout=60)
                except threading.BrokenBarrierError:
                    for open_barrier in barriers:
                        open_barrier.abort()

        self.before_operation = arrive
        try:
            yield requests
        finally:
            self.before_operation = None
        assert len(requests) == len(barriers), requests
        assert not any(open_barrier.broken for open_barrier in barriers), requests

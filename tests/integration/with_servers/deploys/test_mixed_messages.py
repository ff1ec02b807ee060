"""Real workers of two releases on one database."""

import itertools
from concurrent.futures import ThreadPoolExecutor

from cleancut import BlockingClient
from tests.support.programs.mixed_versions_program import Forward, Paid, PaidSince, PartialRefund, Voucher
from tests.support.programs.worker_program import Where
from tests.support.waiting import block_until


def start(workers, release):
    (worker,) = workers.start(program="tests.support.programs.mixed_versions_program", env={"RELEASE": release})
    return worker


def tills_at(client, worker):
    names = (f"till/{number}" for number in itertools.count())
    return (name for name in names if client.call(name, Where()) == worker.process.pid)


def held(workers):
    listed = workers.api("/v1/status")["alerts"]["listed"]
    return {alert["agent"] for alert in listed if alert["kind"] == "held-message"}


def test_new_messages_from_every_source_wait_for_the_new_release_and_new_state_survives_a_crash(workers):
    old = start(workers, "old")
    new = start(workers, "new")
    workers.wait_spread([old, new])
    with BlockingClient(database=workers.url) as client, ThreadPoolExecutor() as pool:
        sent, called, posted, voucher, free = itertools.islice(tills_at(client, old), 5)
        client.call(next(tills_at(client, new)), Forward(sent))
        call = pool.submit(client.call, called, PartialRefund("called", 6))
        refund = {"type": "Refund", "body": {"order": "posted", "cents": 7}, "token": "posted"}
        workers.api(f"/v1/agents/{posted}/messages", refund)
        workers.api(f"/v1/agents/{voucher}/messages", {"type": "Voucher", "body": {"code": "x"}})
        assert client.call(free, PartialRefund("default")) == 900
        read = pool.submit(client.call, free, PaidSince(1))
        block_until(lambda: held(workers) == {sent, called, posted, voucher})
        assert client.call(free, PartialRefund("default")) == 900
        assert not read.done()
        assert "values are dropped" not in old.log.read_text()

        assert old.stop() == 0
        assert call.result() == 6
        assert read.result() == [900]
        assert workers.api(f"/v1/agents/{posted}/messages", refund)["duplicate"]
        for till, cents in [(sent, 5), (called, 6), (posted, 7)]:
            client.call(till, Where())  # a read would overtake the mailbox
            assert client.call(till, PaidSince()) == [cents]
        assert client.call(voucher, Voucher("x")) == [2, 2]

        new.kill()
        old = start(workers, "old")
        assert client.call(voucher, PartialRefund("default")) == 900
        assert old.stop() == 0
        old = start(workers, "old")
        assert old.call(voucher, Paid()) == [900]

        # This worker has never seen the new release alive, so it has no grace period to wait for.
        client.ingest(sent, PartialRefund("set aside", 8))
        assert client.call(sent, PartialRefund("default")) == 900
        start(workers, "new")
        assert old.stop() == 0
        block_until(lambda: client.call(sent, PaidSince()) == [5, 900, 8])
        assert client.call(voucher, Voucher("x")) == [3, 3]

"""Real workers on a database that was put back, copied, or has failed over. The bank's own file is the oracle."""

import itertools
import json
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from urllib.parse import urlsplit

import psycopg
import pytest

from tests.integration.with_servers.database.dumped_shop import Shop, order
from tests.support.descriptors import is_readable
from tests.support.programs.shop_program import TILLS, Order, Paid
from tests.support.servers import backups, databases
from tests.support.servers.backups import thorough, url_of
from tests.support.waiting import block_until


def paid(worker):
    return sorted(int(name) for till in range(TILLS) for name in worker.call(f"till/{till}", Paid()))


@contextmanager
def load(worker):
    """Gives the list of the orders that are answered."""
    done = []
    over = threading.Event()

    def run():
        for number in itertools.takewhile(lambda _: not over.is_set(), itertools.count()):
            order(worker, number)
            done.append(number)

    with ThreadPoolExecutor() as threads:
        running = threads.submit(run)
        try:
            more(done)
            yield done
            more(done)
        finally:
            over.set()
            running.result()


def more(done):
    before = len(done)
    block_until(lambda: len(done) > before + 2 * TILLS)


def dump_while_one_joins(shop):
    shop.start(wait=False)
    with psycopg.connect(shop.url) as connection:
        connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        block_until(lambda: len(shop.ledger.state.participants) == 3)
        return backups.dump(shop.url, f"--snapshot={connection.execute('SELECT pg_export_snapshot()').fetchone()[0]}")


@pytest.fixture
def stack():
    with ExitStack() as made:
        yield made


@pytest.fixture
def shop_at(stack, tmp_path_factory):
    return lambda url: stack.enter_context(closing(Shop(url, tmp_path_factory.mktemp("shop"))))


@pytest.mark.parametrize("case", ["plain", *thorough("bucket", "survivors", "rollback", "deploy")])
def test_one_dump_under_load_is_a_whole_backup(postgres, shop_at, tmp_path, case):
    shop = shop_at(url_of(backups.new_database(postgres), postgres))
    first = shop.start(2, **({"store": str(tmp_path)} if case == "bucket" else {}))
    shop.wait_spread(first)
    with load(first[0]) as done:
        before = list(done)
        dumped = dump_while_one_joins(shop) if case == "deploy" else backups.dump(shop.url)
        if case in {"bucket", "rollback"}:
            more(done)
            shop.command("epoch", "trigger", "--name", "later")
    if case == "rollback":
        shop.command("epoch", "restore", "later", "--yes")
    order(first[0], -1, "plain")
    shop.has_done_each_once([-1, *done])
    if case != "survivors":
        for member in shop.all:
            member.kill()
    backups.restore(shop.url, dumped, "--clean", "--single-transaction")
    if case == "survivors":
        assert all(process.process.wait(60) and "cleancut recover" in process.log.read_text() for process in first)

    gap = json.loads(shop.command("recover", "--json", *["--roll-back"] * (case == "rollback")))["gap"]
    (worker,) = shop.start()
    block_until(lambda: set(before) <= set(paid(worker)) < set(done))
    replies = [order(worker, number) for number in done]
    assert set(replies[: len(before)]) == {"charged"}
    assert replies[-1] == "found"
    block_until(lambda: paid(worker) == done)
    worker.ask("till/3", Order("-1", "plain"), "order--1")
    block_until(lambda: "till/3 is parked: `charge` may have been done before" in worker.log.read_text())
    shop.api("/v1/gaps/close", {"gap": gap})
    block_until(lambda: not shop.pool.run("SELECT gap FROM cleancut_ledgers")[0][0])
    assert order(worker, -2) == "charged"
    shop.has_done_each_once([-2, -1, *done])
    assert case != "survivors" or shop.ledger.state.incarnation == 1, "nobody goes back"


@pytest.mark.parametrize("store", ["table", *thorough("bucket")])
def test_a_copy_charges_nobody_and_never_reaches_its_original(postgres, shop_at, stack, tmp_path, store):
    shop, staging = (shop_at(url_of(backups.new_database(postgres), postgres)) for _ in range(2))
    settings = {"store": str(tmp_path)} if store == "bucket" else {}
    first = shop.start(2, **settings)
    shop.wait_spread(first)
    with load(first[0]) as done:
        before = list(done)
        dumped = backups.dump(shop.url)
    ports = {urlsplit(url).port for url in (*shop.cluster.urls, *(first_worker.address for first_worker in first))}
    if settings:
        assert "workers run on" in shop.command("recover", "--copy", code=6)
    for process in first:
        process.kill()
    ears = []
    for port in ports:
        with suppress(OSError):  # another test has got it
            ears.append(stack.enter_context(socket.create_server(("127.0.0.1", port))))

    def bucket():
        return {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")}

    untouched = bucket()
    backups.restore(staging.url, dumped)
    assert "--copy" in staging.refusal(**settings)
    if settings:
        assert "--copy" in staging.command("status", code=2)
        assert "--epochs-from" in staging.command("recover", "--copy", code=6)
        block_until(lambda: not shop.cluster.leader)
        assert "looks like the original" in shop.command("recover", "--copy", code=6)
    staging.command("recover", "--copy", *(["--epochs-from", str(tmp_path)] if settings else []))
    if settings:
        assert "omit store=" in staging.refusal(**settings)
        assert "would share that" in staging.refusal(effects=f"redis://127.0.0.1:{ears[0].getsockname()[1]}")
    assert "127.0.0.1" not in staging.ledger.dump() + str(staging.cluster.urls)
    (worker,) = staging.start(id="a-first-to-dial")
    block_until(lambda: set(before) <= set(paid(worker)))
    assert {order(worker, -place, way) for place, way in enumerate(("plain", "idempotent", "resolve"), 1)} == {"dry"}
    assert worker.stop() == 0
    assert staging.lines("bank") == staging.lines("receipts") == []
    assert not any(map(is_readable, ears))
    assert bucket() == untouched


@pytest.mark.thorough
def test_after_pg_upgrade_one_command_resumes_the_cluster_without_a_gap(shop_at, stack):
    server = stack.enter_context(databases.postgresql_server())
    shop = shop_at(url_of(backups.new_database(server), server))
    (worker,) = shop.start()
    assert order(worker, 1, "plain") == "charged"
    assert worker.stop() == 0
    stack.enter_context(backups.upgraded(server))
    assert "--lossless" in shop.refusal()
    shop.command("recover", "--lossless")
    (worker,) = shop.start()
    assert [order(worker, number, "plain") for number in (1, 2)] == ["charged", "charged"]
    shop.has_done_each_once([1, 2])
    assert shop.ledger.state.gaps.open is None


@pytest.mark.parametrize("case", ["planned", *thorough("synchronous", "lagging", "lagging, and nobody survives")])
def test_a_failover_under_load_charges_nobody_twice(shop_at, stack, case):
    primary = stack.enter_context(databases.postgresql_server())
    name = backups.new_database(primary)
    standby = stack.enter_context(databases.postgresql_server(standby_of=primary))
    if case == "synchronous":
        backups.make_synchronous(primary)
    shop = shop_at(url_of(name, primary, standby))
    workers = shop.start(2)
    shop.wait_spread(workers)
    sessions = shop.ledger.state.session
    with load(workers[0]) as done:
        if case == "synchronous":
            primary.crash()
        elif case == "planned":
            primary.shut_down()
        else:
            backups.await_standby(primary, standby)
        backups.promote(standby)
        if case == "lagging":
            more(done)
            primary.crash()
    if "nobody" in case:
        for worker in workers:
            worker.kill()
    primary.crash()
    if "nobody" in case:
        workers = shop.start(wait=False)
        workers[0].wait_member()
    elif case == "lagging":
        block_until(lambda: any("close-gap recover/" in worker.log.read_text() for worker in workers))
        block_until(lambda: sum(member.live and not member.stands_in for member in shop.ledger.participants.all()) == 2)
    replies = {order(workers[0], number) for number in done}
    block_until(lambda: paid(workers[0]) == done)
    shop.has_done_each_once(done)
    assert [worker.process.poll() for worker in workers] == [None] * len(workers)
    state = shop.ledger.state
    if case in {"planned", "synchronous"}:
        assert replies == {"charged"}
        assert state.gaps.open is None
        assert state.session == sessions
        assert state.incarnation == 1
    else:
        assert state.gaps.open
        assert replies == {"charged", "found"}

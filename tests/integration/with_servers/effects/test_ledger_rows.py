"""The ledger's statements at a real server, and at the simulator's rows in memory.

Each answer and each row must be equal.
"""

import hashlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from random import Random
from threading import Barrier

import pytest

from coordinator.election import Election
from coordinator.runtime.database import rows as statements
from coordinator.runtime.database.rows import LedgerRows
from protocol.errors import ConfigError, FencedError, RecoveryError
from protocol.postgres.cluster import create_cluster
from protocol.postgres.connection import Connection
from protocol.postgres.pool import Pool
from simulations.world.storage.ledger_tables import LedgerTables

HOUR_NS = 3600 * 10**9


@pytest.fixture
def pool(log_url):
    with closing(Pool(log_url, size=8)) as opened:
        yield opened


class Both:
    where = "both"

    def __init__(self, pool):
        self.pool = pool
        self.now = 0
        self.seen = set()
        self.tables = LedgerTables(hashlib.sha256(create_cluster(pool).secret).digest())

    def run(self, statement, /, **values):
        pool = self.pool
        tables = self.tables
        self.now += 10**6
        ages = [(self.now - at) / 1e9 for at, _ in tables.seats.values()]
        pool.run(
            (
                "UPDATE cleancut_seats SET seen = now() - interval '1 s' * "
                "(%(ages)s::float8[])[array_position(%(ids)s::text[], id)]"
            ),
            ages=ages,
            ids=list(tables.seats),
        )
        real = pool.run(statement, **values)
        simulated = tables.execute(statement, values, self.now)
        assert [row[:-1] for row in real] == [row[:-1] for row in simulated]  # the last column names the server
        row = (tables.dump, *tables.head.values())
        assert pool.run(f"SELECT dump, {', '.join(tables.head)} FROM cleancut_cluster") == [row]
        assert dict(pool.run("SELECT * FROM cleancut_commands")) == tables.commands
        assert pool.run("SELECT url FROM cleancut_seats ORDER BY seen") == [
            seat[1:] for seat in sorted(tables.seats.values())
        ]
        self.seen.add(statement)
        return real


def catch_up(election, rows):
    while not election.polled(rows.read(election.wanted), 0, 0):
        pass


def test_the_simulated_rows_are_those_of_a_real_server(pool, monkeypatch):
    """Seven coordinators take the lead, append, resign and repeat old writes at random.

    Each statement goes to PostgreSQL and to the simulator's stand-in, which must agree for simulations to mean
    anything.
    """
    monkeypatch.setattr("coordinator.election.LEDGER_ROWS_APART", 3)
    both = Both(pool)
    random = Random(0)
    rows = LedgerRows(both)
    elections = [Election(f"w{number}") for number in range(7)]
    sent = []
    outcomes = set()
    election = elections[0]
    for number in range(150):
        if random.random() < 0.2:
            election = random.choice(elections)
        seat = random.choice(elections).holder
        match random.randrange(10):
            case 0 | 1 | 2:
                both.now += HOUR_NS * (random.random() < 0.1)
                rows.renew_seat(seat, f"https://{seat}")
            case 3:
                rows.delete_seat(seat)
            case 4 if sent:
                assert not rows.write(random.choice(sent[-3:]))
            case _:
                if election.leads_until is None:
                    catch_up(election, rows)
                    sent.append(election.release(0) or election.take(0, above=0))
                else:
                    entries = [f'{{"a": "\\"{number},%s"}}', "NULL", "{}"][: random.randrange(4)]
                    sent.append(election.append(0, entries, f"dump {number}".upper))
                if confirmed := rows.write(sent[-1]):
                    election.confirmed(sent[-1], 0)
                if not confirmed or random.random() < 0.1:
                    election.resign()
                outcomes.add((confirmed, bool(sent[-1].forget), bool(sent[-1].after.holder)))
    assert outcomes >= {(True, True, True), (False, False, True), (True, False, False)}
    assert both.seen == {statements.READ_LOG, statements.WRITE, statements.RENEW_SEAT, statements.DELETE_SEAT}


def test_exactly_one_concurrent_founder_wins_the_lease(pool):
    together = Barrier(8)

    def start(number):
        together.wait(60)
        cluster = create_cluster(pool)
        election = Election(f"w{number}")
        rows = LedgerRows(pool)
        catch_up(election, rows)
        together.wait(60)
        return cluster.secret, rows.write(election.take(0, above=0))

    with ThreadPoolExecutor(8) as threads:
        secrets, won = zip(*threads.map(start, range(8)), strict=True)
    assert len(set(secrets)) == 1
    assert sum(won) == 1


@pytest.mark.parametrize(
    ("change", "error", "words"),
    [
        ("DELETE FROM cleancut_commands WHERE number = 2", RecoveryError, "same backup"),
        ("UPDATE cleancut_commands SET entry = 'c' WHERE number = 1", RecoveryError, "same backup"),
        ("UPDATE cleancut_cluster SET dump = '{}'", RecoveryError, "same backup"),
        ("UPDATE cleancut_cluster SET format = 99", ConfigError, "99"),
        ("UPDATE cleancut_cluster SET secret = sha256(secret)", FencedError, "another cluster"),
    ],
)
def test_rows_that_somebody_else_has_changed_are_refused(pool, change, error, words):
    rows = LedgerRows(pool, create_cluster(pool))
    election = Election("w")
    catch_up(election, rows)
    taken = election.take(0, above=0)
    assert rows.write(taken)
    election.confirmed(taken, 0)
    assert rows.write(election.append(0, ["a", "b"], str))
    assert rows.read(None).entries == ["a", "b"]
    pool.run(change)
    with pytest.raises(error, match=words):
        rows.read(None)


def test_a_connection_that_a_cancelled_start_has_dropped_is_closed(log_url):
    connection = Connection(log_url)
    connection.open()
    inner = connection._open
    del connection
    assert inner.closed

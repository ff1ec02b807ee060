"""One PostgreSQL server for the tests of a worker, and a schema in it for each test."""

import itertools
import os
from contextlib import ExitStack, closing

import pytest

_schemas = itertools.count()


@pytest.fixture(scope="session")
def postgres():
    from tests.support.servers import databases

    with databases.postgresql_server() as running:
        yield running


@pytest.fixture
def log_url(postgres):
    yield from _new_schema(postgres)


@pytest.fixture
def other_url(postgres):
    yield from _new_schema(postgres)


def _new_schema(postgres):
    """With TEST_DATABASE=role its URL is that of an ordinary role, and with TEST_DATABASE=pooler also of PgBouncer."""
    from tests.support.servers import databases

    schema = f"test{next(_schemas)}"
    way = os.environ.get("TEST_DATABASE")
    with postgres.connect() as connection:
        connection.execute(f"CREATE SCHEMA {schema}")
        if way:
            connection.execute(f"CREATE ROLE {schema}; ALTER SCHEMA {schema} OWNER TO {schema}")
    if way == "pooler":
        with databases.pgbouncer(postgres, f"{schema}; SET ROLE {schema}") as url:
            yield url.replace("@", ":hunter2@")
    else:
        role = f"-crole%3D{schema}%20" if way else ""
        yield f"postgresql://postgres:hunter2@127.0.0.1:{postgres.port}/postgres?options={role}-csearch_path%3D{schema}"


@pytest.fixture
def workers(log_url, tmp_path):
    """Starts real workers in an empty schema."""
    from tests.support.clusters.workers import Workers

    with closing(Workers(log_url, tmp_path)) as started:
        yield started


@pytest.fixture
def in_database(log_url):
    """Makes the folder of one more process."""
    from participant.runtime.persistence.postgres.folder import DatabaseFolder

    with ExitStack() as stack:
        yield lambda name="p1", at=log_url: stack.enter_context(
            closing(DatabaseFolder(at, None, cluster="shop", participant=name))
        )

"""Where a cluster's tables are created and found, and who may use them."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg
import pytest
from click.testing import CliRunner

from coordinator.cli.commands.operations.database_doctor import describe_server
from coordinator.cli.commands.operations.doctor import doctor
from coordinator.cli.commands.recovery.recover import recover
from participant.runtime.persistence.postgres.database import Database
from protocol.errors import ConfigError, StoreError
from protocol.postgres.cluster import TABLES, create_cluster, read_cluster
from protocol.postgres.pool import Pool
from protocol.storage import open_store
from tests.integration.with_servers.database.dumped_shop import Shop, order
from tests.support.servers import backups, databases


class Site:
    """A new database that the role `team` owns, and a role `guest` without privileges."""

    def __init__(self, server):
        self._server = server
        self.name = backups.new_database(server)
        self.url = backups.url_of(self.name, server)
        self.guest = f"guest_{self.name}"
        self.guest_url = self.url.replace("//team@", f"//{self.guest}@")
        self.sql(f"CREATE ROLE {self.guest} LOGIN")

    def sql(self, statement):
        return backups.sql(self._server, statement, self.name)

    def schemas(self):
        return {name for (name,) in self.sql("SELECT schemaname FROM pg_tables WHERE tablename ^@ 'cleancut_'")}


@pytest.fixture
def site(postgres):
    return Site(postgres)


def create_all_tables(url):
    with closing(Pool(url)) as pool:
        cluster = create_cluster(pool)
    Database(url, "cleancut/one").close()
    open_store(url, cluster.name)
    return cluster.secret


@pytest.mark.parametrize(
    ("options", "schema"),
    [("", "cleancut"), ("?schema=public", "public"), ("?options=-csearch_path%3Dpublic", "public")],
)
def test_default_privileges_give_other_roles_nothing(site, options, schema):
    for objects in ("TABLES", "SCHEMAS"):
        site.sql(f"ALTER DEFAULT PRIVILEGES FOR ROLE team GRANT ALL ON {objects} TO {site.guest}, PUBLIC")
    create_all_tables(site.url + options)
    assert site.schemas() == {schema}
    usable = f"has_table_privilege('{site.guest}', oid, 'SELECT, INSERT, UPDATE, DELETE, TRUNCATE, TRIGGER')"
    assert site.sql(f"SELECT relname FROM pg_class WHERE relname ^@ 'cleancut_' AND {usable}") == []
    assert site.sql(f"SELECT has_schema_privilege('{site.guest}', '{schema}', 'USAGE')") == [(schema == "public",)]


def test_simultaneous_starts_and_an_earlier_connection_find_the_same_cluster(site):
    with closing(Pool(site.url)) as early, ThreadPoolExecutor(6) as threads:
        assert read_cluster(early) is None
        assert set(threads.map(create_all_tables, [site.url] * 6)) == {read_cluster(early).secret}
    assert site.schemas() == {"cleancut"}


@pytest.mark.parametrize("prepared", [False, True])
def test_a_role_that_may_not_create_a_schema_uses_a_prepared_one_or_warns(site, caplog, prepared):
    site.sql(f"GRANT CREATE ON SCHEMA public TO {site.guest}")
    if prepared:
        site.sql(f"CREATE SCHEMA cleancut AUTHORIZATION {site.guest}")
    create_all_tables(site.guest_url)
    assert site.schemas() == {"cleancut" if prepared else "public"}
    assert ("may not create the schema" in caplog.text) != prepared


def test_a_cluster_in_public_stays_there_with_its_grants(site):
    secret = create_cluster(Pool(f"{site.url}?schema=public")).secret
    site.sql(f"GRANT SELECT ON cleancut_cluster TO {site.guest}")
    assert create_all_tables(site.url) == secret
    assert site.schemas() == {"public"}
    assert site.guest in CliRunner().invoke(doctor, ["--database", site.url, "--json"]).output
    site.sql("CREATE SCHEMA cleancut AUTHORIZATION team")
    assert create_all_tables(f"{site.url}?schema=cleancut") != secret
    assert create_all_tables(site.url) == secret


def test_later_clusters_neither_join_nor_hide_the_default_one(site):
    secret = create_all_tables(site.url)
    site.sql(f"CREATE SCHEMA staging AUTHORIZATION {site.guest}; ALTER ROLE {site.guest} SET search_path = staging")
    assert create_all_tables(site.guest_url) != secret
    assert create_all_tables(f"{site.url}?schema=public") != secret
    assert create_all_tables(site.url) == secret
    assert "two schemas" in str(CliRunner().invoke(recover, ["--database", site.url]).exception)


def test_a_second_role_is_told_the_grants_that_admit_it(site):
    secret = create_all_tables(site.url)
    with closing(Pool(site.guest_url, tables=TABLES)) as pool:
        for _ in ("schema", "tables"):
            assert site.guest not in describe_server(Pool(site.url))["database access"]
            with pytest.raises((ConfigError, StoreError), match="GRANT") as told:
                read_cluster(pool)
            grant = str(told.value).partition(" run ")[2].partition(" TO ")[0]
            site.sql(f"{grant} TO {site.guest}")
        assert read_cluster(pool).secret == secret
        assert site.guest in describe_server(pool)["database access"]


def test_behind_a_pooler_workers_use_the_schema_and_change_no_session(postgres, site, tmp_path):
    with databases.pgbouncer(postgres, "public", site.name) as url, closing(Shop(url, tmp_path)) as shop:
        (worker,) = shop.start()
        assert order(worker, 1, "plain") == "charged"
        site.sql(
            f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{site.name}' AND pid <> "
            "pg_backend_pid()"
        )
        assert order(worker, 2, "plain") == "charged"
        assert worker.stop() == 0
        shop.has_done_each_once([1, 2])
        assert site.schemas() == {"cleancut"}
        with psycopg.connect(url, autocommit=True) as application:
            assert {application.execute("SHOW search_path").fetchone() for _ in range(4)} == {("public",)}


def test_behind_a_pooler_a_statement_that_does_not_commit_returns_no_rows(postgres, site):
    create_all_tables(site.url)
    site.sql("CREATE TABLE cleancut.once (number integer UNIQUE DEFERRABLE INITIALLY DEFERRED)")
    with databases.pgbouncer(postgres, "public", site.name) as url, closing(Pool(url)) as pool:
        with pytest.raises(StoreError, match="duplicate key"):
            pool.run("INSERT INTO once VALUES (1), (1) RETURNING number")
        with pytest.raises(StoreError):
            pool.run("INSERT INTO once VALUES (1) RETURNING pg_terminate_backend(pg_backend_pid()), pg_sleep(10)")
        assert pool.run("SELECT count(*) FROM once") == [(0,)]

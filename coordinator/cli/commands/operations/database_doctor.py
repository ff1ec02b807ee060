"""The checks that ``cleancut doctor`` makes on the server of a cluster in a database."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from protocol.postgres.statements import ASYNC_REPLICAS
from protocol.postgres.witness import Witness

if TYPE_CHECKING:
    from protocol.postgres.pool import Pool

_SECRET_READERS: Final = """
SELECT quote_ident(rolname) FROM pg_roles AS reader, pg_class AS cluster
WHERE cluster.oid = 'cleancut_cluster'::regclass AND NOT rolname ^@ 'pg_'
  AND has_schema_privilege(reader.oid, relnamespace, 'USAGE')
  AND has_column_privilege(reader.oid, cluster.oid, 'secret', 'SELECT')
  AND NOT rolsuper AND reader.oid <> relowner
ORDER BY 1"""  # noqa: S105 - a statement
"""The privilege functions follow inherited roles, grants to PUBLIC, and ``pg_read_all_data``."""


def describe_server(pool: Pool) -> dict[str, str]:
    """Findings by the name of their check. None is a failure, since each may be intended. Raises `StoreError`."""
    return {"database access": _access(pool), "database failover": _failover(pool)}


def _access(pool: Pool) -> str:
    schema = pool.run("SELECT quote_ident(current_schema())")[0][0]
    readers = ", ".join(name for (name,) in pool.run(_SECRET_READERS))
    if not readers:
        return f"only the tables' owner and superusers can read the secret in the schema {schema}"
    return (
        f"{readers} can read the secret in {schema}.cleancut_cluster, besides its owner and superusers. "
        "Revoke all access to the cleancut_* tables from any role that should not operate the cluster"
    )


def _failover(pool: Pool) -> str:
    detail = "promotions and point-in-time restores are noticed"
    if Witness(pool).read().now.site.timeline is None:
        detail = (
            "this role cannot use the pg_control_* functions, so a promotion or a point-in-time restore goes "
            "unnoticed unless a running worker misses a commit; run `cleancut recover` after one"
        )
    if pool.run(f"SELECT EXISTS ({ASYNC_REPLICAS})")[0][0]:
        detail += ". The server has an asynchronous replica: promoting it after a crash may lose acknowledged work"
    return detail

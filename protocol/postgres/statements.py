"""SQL that all users of a database share. Pure."""

from __future__ import annotations

from typing import Final

UNSAFE: Final = """CASE
  WHEN current_setting('fsync') = 'off' AND coalesce(current_setting('neon.timeline_id', true), '') = '' THEN 'fsync'
  WHEN current_setting('synchronous_commit') = 'off' THEN 'synchronous_commit' ELSE '' END"""
"""The setting with which the server would lose commits. At Neon a commit waits for Neon's own storage, and the disk is only a cache."""
STANDBY: Final = "it is a standby, which may lack commits: name the primary"


class Frequent(str):
    """A statement that is worth preparing, and whose plan is good whatever size the tables have."""

    __slots__ = ()


def making(last_table: str, definitions: str) -> str:
    """A statement that runs `definitions` unless the first schema of the ``search_path`` has `last_table`. Many may run it at once."""
    # The catalog is read as a table, because its cache does not learn what others have made while this waited for the lock.
    is_there = f"EXISTS (SELECT FROM pg_tables WHERE schemaname = current_schema() AND tablename = '{last_table}')"
    return f"""
DO $schema$ BEGIN
IF current_schema() IS NULL THEN
  RAISE invalid_schema_name USING MESSAGE = format('its search_path, %s, has no schema that exists and that it may use',
    current_setting('search_path')), HINT = format('run CREATE SCHEMA ... AUTHORIZATION %I, or GRANT USAGE, CREATE ON SCHEMA ... TO %I',
    current_user, current_user);
ELSIF {is_there} THEN
  RETURN;
ELSIF NOT has_schema_privilege(current_schema(), 'CREATE') THEN
  RAISE insufficient_privilege USING MESSAGE = 'it may not make its tables',
    HINT = format('run GRANT CREATE ON SCHEMA %I TO %I, or give it a schema of its own', current_schema(), current_user);
END IF;
PERFORM pg_advisory_xact_lock(hashtext('cleancut_logs'));
IF {is_there} THEN RETURN; END IF;
{definitions.strip().removesuffix(";")};
END $schema$""".replace("%", "%%")


def loses_commits(setting: str) -> str:
    """What to say if `UNSAFE` names a setting."""
    where = "in its settings" if setting == "fsync" else "there, or for this role with ALTER ROLE ... SET"
    return f"the server runs with {setting}=off, so a crash would lose what was acknowledged: set {setting}=on {where}"

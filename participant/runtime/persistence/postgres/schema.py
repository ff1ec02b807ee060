"""The tables for logs and the effect ledger, and the SQL function that applies a batch of ledger changes.

The first participant creates them in the first schema of its ``search_path``.

Columns of ``cleancut_steps``: ``token`` is the step id, and ``lasts`` its retention class. ``closed_after`` is the
newest epoch that could replay the step, or -1 until its turn commits. ``closed_in`` is the incarnation of that commit.
``moved`` is set if the result was reused at another position. A ledger's ``gap`` names a period of lost commits.
"""

from __future__ import annotations

from typing import Final

from protocol.postgres.statements import create_tables_sql

TABLES: Final = tuple(f"cleancut_{name}" for name in ("logs", "records", "files", "ledgers", "steps"))
_DEFINITIONS: Final = """
CREATE TABLE IF NOT EXISTS cleancut_logs (
  log text PRIMARY KEY, format integer NOT NULL, writer text NOT NULL DEFAULT '',
  incarnation bigint NOT NULL DEFAULT 0, session bigint NOT NULL DEFAULT 0, commits bigint NOT NULL DEFAULT 0
) WITH (fillfactor = 10);
ALTER TABLE cleancut_logs ADD COLUMN IF NOT EXISTS steps bigint NOT NULL DEFAULT 0;
CREATE TABLE IF NOT EXISTS cleancut_records (
  log text, part smallint, first bigint NOT NULL, last bigint, commit bigint, checksum bigint NOT NULL,
  data bytea NOT NULL, PRIMARY KEY (log, part, last, commit)
);
CREATE TABLE IF NOT EXISTS cleancut_files (log text, name text, data bytea NOT NULL, PRIMARY KEY (log, name));
CREATE TABLE IF NOT EXISTS cleancut_ledgers (
  cluster text PRIMARY KEY, names text[] NOT NULL, fences jsonb NOT NULL DEFAULT '{}', gap text NOT NULL DEFAULT ''
);
CREATE TABLE cleancut_steps (
  ledger text COLLATE "C", token text COLLATE "C", version bigint, kind text, state text, agent text, lasts smallint,
  moved boolean, claimed_at bigint, closed_after bigint, closed_in bigint, checksum bigint, data bytea,
  PRIMARY KEY (ledger, token)
);
-- All these have a condition. So no plan that was made for an empty table looks a token up in them.
CREATE INDEX ON cleancut_steps (ledger, lasts, closed_after, token) WHERE closed_after IS NOT NULL;
CREATE INDEX ON cleancut_steps (ledger, claimed_at, token) WHERE claimed_at IS NOT NULL;
CREATE INDEX ON cleancut_steps (ledger, token) WHERE state = 'claimed';
CREATE INDEX ON cleancut_steps (ledger, token) WHERE moved;

CREATE OR REPLACE FUNCTION cleancut_change_steps(of_log text, of_ledger text, alone boolean, changes json, \
entries bytea = '')
RETURNS TABLE (number integer, outcome text, amount bigint, closed_after bigint, closed_in bigint, checksum bigint, \
data bytea)
LANGUAGE plpgsql SET enable_seqscan = off AS $function$
#variable_conflict use_column
DECLARE
  of_cluster text := split_part(of_log, '/', 1); fence bigint; open_gap text; c record; one text;
BEGIN
  -- The fence rises only when all commits have ended that have seen the lower one.
  IF alone THEN PERFORM pg_advisory_xact_lock(hashtext('cleancut_steps'), hashtext(of_ledger));
  ELSE PERFORM pg_advisory_xact_lock_shared(hashtext('cleancut_steps'), hashtext(of_ledger)); END IF;
  SELECT coalesce((fences ->> of_ledger)::bigint, 0), gap INTO STRICT fence, open_gap
  FROM cleancut_ledgers WHERE cluster = of_cluster;
  number := -1;
  FOR c IN SELECT * FROM json_to_recordset(changes) AS (
    what text, incarnation bigint, token text, tokens text[], epoch bigint, most integer, expected bigint, \
version bigint,
    kind text, state text, agent text, lasts smallint, moved boolean, claimed_at bigint, reopens boolean, \
checksum bigint,
    at integer, size integer
  ) LOOP
    number := number + 1; outcome := NULL; amount := NULL; data := NULL;
    IF c.incarnation < fence THEN
      outcome := 'fenced'; amount := fence;
    ELSIF c.what IN ('put', 'end') THEN
      IF c.expected IS NULL THEN
        INSERT INTO cleancut_steps VALUES (
          of_ledger, c.token, c.version, c.kind, c.state, c.agent, c.lasts, c.moved, c.claimed_at, -1, 0, c.checksum,
          substr(entries, c.at, c.size)
        ) ON CONFLICT DO NOTHING;
      ELSE
        UPDATE cleancut_steps SET version = c.version, state = c.state, agent = c.agent, lasts = greatest(lasts, \
c.lasts),
          moved = c.moved, claimed_at = c.claimed_at, checksum = c.checksum, data = substr(entries, c.at, c.size),
          closed_after = CASE WHEN c.reopens THEN -1 ELSE closed_after END
        WHERE ledger = of_ledger AND token = c.token AND version = c.expected;
      END IF;
      IF NOT FOUND THEN
        SELECT version, closed_after, closed_in, checksum, data INTO amount, closed_after, closed_in, checksum, data
        FROM cleancut_steps WHERE ledger = of_ledger AND token = c.token;
        outcome := CASE WHEN amount IS DISTINCT FROM c.version THEN 'other' END;
      END IF;
      IF outcome IS NULL AND c.expected IS NULL AND c.kind = 'step' AND open_gap <> '' THEN
        outcome := 'gap'; data := convert_to(open_gap, 'UTF8');
      END IF;
    ELSIF c.what = 'close' THEN
      -- One by one: for ANY(tokens), a plan that was made for an empty table reads the whole ledger.
      FOREACH one IN ARRAY coalesce(c.tokens, '{}') LOOP
        UPDATE cleancut_steps SET closed_after = c.epoch, closed_in = c.incarnation WHERE ledger = of_ledger \
AND token = one;
      END LOOP;
    ELSIF c.what = 'spare' THEN
      FOREACH one IN ARRAY coalesce(c.tokens, '{}') LOOP
        UPDATE cleancut_steps SET lasts = c.lasts WHERE ledger = of_ledger AND token = one;
      END LOOP;
    ELSIF c.what = 'open' AND c.incarnation > fence THEN
      fence := c.incarnation;
      UPDATE cleancut_ledgers SET fences = fences || jsonb_build_object(of_ledger, fence) WHERE cluster = of_cluster;
    ELSIF c.what = 'reopen' THEN
      UPDATE cleancut_steps SET closed_after = -1 WHERE ctid = ANY(ARRAY(
        SELECT ctid FROM cleancut_steps WHERE ledger = of_ledger AND lasts IN (0, 1, 2) AND closed_after >= c.epoch
        AND closed_in < c.incarnation LIMIT c.most));
      GET DIAGNOSTICS amount = ROW_COUNT; outcome := 'count';
    ELSIF c.what = 'forget' THEN
      DELETE FROM cleancut_steps WHERE ctid = ANY(ARRAY(
        SELECT ctid FROM cleancut_steps WHERE ledger = of_ledger AND lasts = ANY((ARRAY[0, 1, 2])[1:c.lasts + 1])
        AND closed_after >= 0 AND closed_after < c.epoch LIMIT c.most FOR UPDATE SKIP LOCKED));
      GET DIAGNOSTICS amount = ROW_COUNT; outcome := 'count';
    END IF;
    IF c.what = 'end' AND outcome IS NOT NULL THEN
      RAISE 'step % was settled, taken over or rolled back at another participant while it ended here. Nothing that '
        'rests on its result is kept; start this participant again', c.token;
    END IF;
    IF outcome IS NOT NULL THEN RETURN NEXT; END IF;
  END LOOP;
END $function$"""
SCHEMA: Final = create_tables_sql("cleancut_steps", _DEFINITIONS)
"""``cleancut_logs.steps`` counts a log's step changes. ``cleancut_ledgers.names`` lists the ledger's own name, then the
ledgers imported into it. ``ledger`` is the cluster's identity. `step_rows.Change` describes the function's input."""

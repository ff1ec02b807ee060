"""Detects that a Redis server has lost effect ledger writes, through a failover, a restored backup or FLUSHALL.

The ledger counts its operations. Each *run* has a counter of its own; a new run begins when the server's run id or
replication id changes. A client sends the highest count that it has seen with each operation. If the server has less,
it has lost writes, and the ledger notes a *gap*. From then on an unknown step may have been done before.

A crashed process cannot report what it saw. So a failover also opens a gap, unless every write waited for a fixed
number of replicas. A process that survives the failover with no writes missing ignores that gap until its next
rollback. The gap closes once every participant has confirmed that nothing is missing.

A gap is named ``redis/<run>``. An operator can close it for all participants.
"""

from __future__ import annotations

import logging
import os
import secrets
from typing import TYPE_CHECKING, Final

import msgspec

from protocol.system.reading import read_small

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

log = logging.getLogger("cleancut.participant.steps")

_NOTE_BYTES: Final = 512
"""The file has one size, so that one write replaces it."""

SCRIPT: Final = """
local function info(section)
  local text = redis.pcall('INFO', section)
  return type(text) == 'string' and text or ''
end

-- Returns: connected replicas, the run, its count, all open gaps, and those that concern the caller.
local function follow(history, fence, client, incarnation, participant, session)
  local replication = info('replication')
  local server = (info('server'):match('run_id:(%x+)') or '') .. '/' .. (replication:match('master_replid:(%x+)') or '')
  local _, connected = replication:gsub('state=online', '')
  local run, before, copies, gaps = unpack(redis.call('HMGET', history, 'run', 'server', 'copies', 'gaps'))
  gaps = cjson.decode(gaps or '{}')
  local anew = server ~= before
  if run and anew and copies ~= 'fixed' then
    local promoted = (replication:match('master_replid2:(%x+)') or ''):find('[^0]')
    if promoted or (copies == 'some' and server:match('^%x*') ~= before:match('^%x*')) then
      local gap, fields = {sessions = {}, unheard = {}}, redis.call('HGETALL', fence)
      for index = 1, #fields, 2 do
        local name = fields[index]:match('^s:(.*)')
        if name then gap.sessions[name], gap.unheard[name] = fields[index + 1], true end
      end
      gap.incarnation = redis.call('HGET', fence, 'incarnation')
      gaps['redis/' .. run] = gap
    end
  end
  for seen, count in pairs(client.seen) do
    if tonumber(redis.call('HGET', history, 'n:' .. seen) or '0') < count then
      if redis.call('HEXISTS', history, 'settled:redis/' .. seen) == 0 then gaps['redis/' .. seen] = {lost = true} end
      anew = anew or seen == run
    end
  end
  if anew then run, copies = client.run, 'none' end
  for _, name in ipairs(client.settled) do
    if gaps[name] then redis.call('HSET', history, 'settled:' .. name, 1) end
    gaps[name] = nil
  end
  local open, mine = {}, {}
  for name, gap in pairs(gaps) do
    local same = not gap.lost and gap.sessions[participant] == session
    if same and client.alive and not client.seen[run] then gap.unheard[participant] = nil end
    if gap.lost or next(gap.unheard) then
      table.insert(open, name)
      if not same or gap.unheard[participant] or gap.incarnation ~= incarnation then table.insert(mine, name) end
    else
      gaps[name] = nil
    end
  end
  if client.fixed then copies = 'fixed' elseif connected > 0 or copies == 'fixed' then copies = 'some' end
  redis.call('HSET', history, 'run', run, 'server', server, 'copies', copies, 'gaps', cjson.encode(gaps))
  table.sort(open)
  table.sort(mine)
  local count = redis.call('HINCRBY', history, 'n:' .. run, 1)
  return connected, run, count, table.concat(open, ', '), table.concat(mine, ', ')
end
"""


class SeenCounters:
    """What one client has seen of the ledger's counters.

    Args:
        shown: The server, for messages.
        fixed: Each write waits for a fixed number of replicas.
        settled: Names of gaps that the configuration declares resolved.
        file: Keeps the newest count for the next process. It is not synced: an older count is still true.
    """

    def __init__(self, shown: str, *, fixed: bool, settled: Sequence[str], file: Path | None) -> None:
        self._shown = shown
        self._fixed = fixed
        self._settled = list(settled)
        self.closed: Sequence[str] = ()
        """More such names, which an operator has given to the coordinators."""
        self._file = file
        self._seen: dict[str, int] = {}
        """Highest count seen per run. Holds several runs while responses from two servers are interleaved."""
        self.gaps = ""
        """Names of the open gaps."""

    def request(self, key: str) -> tuple[dict[str, int], bytes]:
        """The counts that the ledger with this key must have, and the script's argument `client`."""
        seen = dict(self._seen) or self._read(key)
        client = {"seen": seen, "alive": bool(self._seen), "run": secrets.token_hex(6)}
        return seen, msgspec.json.encode({**client, "fixed": self._fixed, "settled": [*self._settled, *self.closed]})

    def answered(self, key: str, compared: dict[str, int], run: str, count: int, gaps: str) -> None:
        """Record that the server verified the counts in `compared`, and is now at `count` in `run`."""
        self._seen = {name: seen for name, seen in self._seen.items() if compared.get(name) != seen}
        self._seen[run] = max(count, self._seen.get(run, 0))
        self._write(key)
        if gaps and gaps != self.gaps:
            log.warning(
                "%s may have lost writes in a failover or a restore, so steps that it does not know can be in doubt. "
                "When you have checked the steps of that time, close each gap with `cleancut steps close-gap`: %s",
                self._shown,
                gaps,
            )
        self.gaps = gaps

    def _read(self, key: str) -> dict[str, int]:
        if self._file is None:
            return {}
        try:
            return msgspec.json.decode(read_small(self._file), type=dict[str, dict[str, int]]).get(key, {})
        except OSError, ValueError, msgspec.MsgspecError:
            return {}  # the first start, or the power failed

    def _write(self, key: str) -> None:
        if self._file is None:
            return
        try:
            handle = os.open(self._file, os.O_WRONLY | os.O_CREAT, 0o600)
            try:
                os.write(handle, msgspec.json.encode({key: self._seen}).ljust(_NOTE_BYTES))
            finally:
                os.close(handle)
        except OSError as error:
            log.warning("the next process may not notice writes that %s loses: %s", self._shown, error)
            self._file = None

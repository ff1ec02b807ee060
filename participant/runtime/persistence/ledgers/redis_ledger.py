"""The effect ledger in Redis, for agents that may move to another host or lose their disk.

Updates are optimistic. The rules of `EffectLedger` are applied locally to one entry. An atomic Lua script checks the
fencing token, and writes the result only if the entry is unchanged. Otherwise it returns the current entry, and the
rules are applied again. So only one of two callers can claim a step.

An entry's *token* is the id of its step or question. An entry is *closed* once its turn has committed.

A server that loses a claim would have its step done twice. `redis_client` refuses settings that allow this, and waits
for replicas. `redis_history` notices a loss that happens anyway.

Keys::

    cleancut:{<cluster>}:fence         hash    incarnation, s:<participant> -> session, last reopening, migration target
    cleancut:{<cluster>}:e:<token>     hash    one entry
    cleancut:{<cluster>}:all           zset    token by time of its claim
    cleancut:{<cluster>}:all:agents    zset    agent, time of the claim and token, in lexical order
    cleancut:{<cluster>}:open          zset    token by time of its claim, for entries without an outcome
    cleancut:{<cluster>}:closed        zset    token by the newest epoch that can bring its position back
    cleancut:{<cluster>}:closed:not    set     all other tokens, so that nobody has to read both lists to find them
    cleancut:{<cluster>}:moved         set     tokens of entries that were reused at another position in a turn
    cleancut:{<cluster>}:history       hash    counters and gaps (`redis_history`)

If the cluster has an identity, it comes after ``{<cluster>}:``, with a colon. So several clusters of one name may use a
server.
"""

from __future__ import annotations

from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from participant.effects.backend import BaseEffects, Operation, Rule, applied, by_time
from participant.effects.coverage import SHARED, covered_by_shared
from participant.effects.documents import cursor
from participant.effects.entries import Entry, Kind, Place, State
from participant.effects.ledger import Claimed, Known
from participant.runtime.persistence.ledgers import redis_history
from participant.runtime.persistence.ledgers.redis_client import RedisClient
from protocol.control.alerts import GAP, Alert
from protocol.errors import FencedError, LimitExceeded, Refused, StoreError, printable
from protocol.limits import EFFECTS_MAX, REDIS_RESULT_BYTES_MAX
from protocol.outputs.output import FencingToken

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Sequence
    from pathlib import Path

    from participant.runtime.persistence.ledgers.view import Selection
    from protocol.control.operator_requests import Cursor
    from protocol.ids import ClusterIdentity

_PRUNED_AT_ONCE: Final = 1_000
_READ_AT_ONCE: Final = 500
_NEVER: Final = FencingToken("", 2**52, 0)
"""A fencing token above all real ones. It locks every writer, even an earlier version, out of a migrated ledger."""
_NOBODY: Final = b"gap"
"""The claim id of a step whose earlier claim the server may have lost."""

_OPERATIONS: Final = """
local fence, all, open, closed, prefix, moved = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5], KEYS[6]
local op, incarnation, participant, session = ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local highest = tonumber(redis.call('HGET', fence, 'incarnation') or '0')
local newest = tonumber(redis.call('HGET', fence, 's:' .. participant) or '0')
if tonumber(incarnation) < highest then
  local moved_to = redis.call('HGET', fence, 'moved_to')
  return moved_to and {'moved', moved_to} or {'fenced', 'incarnation', tostring(highest)}
end
if tonumber(session) < newest then return {'fenced', 'session', tostring(newest)} end
if tonumber(incarnation) > highest then redis.call('HSET', fence, 'incarnation', incarnation) end
if tonumber(session) > newest then redis.call('HSET', fence, 's:' .. participant, session) end
if op == 'open' then return {'ok'} end

local by_agent = all .. ':agents'
local function agent_row(token)
  local agent, at = unpack(redis.call('HMGET', prefix .. token, 'agent', 'claimed_at'))
  return agent and table.concat({agent, string.rep('0', 20 - #at) .. at, token}, string.char(0))
end
if op == 'count-unindexed' then return {'ok', redis.call('ZCARD', all) - redis.call('ZCARD', by_agent)} end
if op == 'index-agents' then
  for index = 5, #ARGV do
    local row = agent_row(ARGV[index])
    if row then redis.call('ZADD', by_agent, 0, row) end
  end
  return {'ok'}
end

local unclosed = closed .. ':not'
if op == 'index' then
  for index = 5, #ARGV do
    local belongs = redis.call('ZSCORE', all, ARGV[index]) and not redis.call('ZSCORE', closed, ARGV[index])
    redis.call(belongs and 'SADD' or 'SREM', unclosed, ARGV[index])
  end
  return {'ok'}
end
if op == 'close' then
  local after = ARGV[5]
  for index = 6, #ARGV do
    if redis.call('EXISTS', prefix .. ARGV[index]) == 1 then
      redis.call('HSET', prefix .. ARGV[index], 'closed_after', after, 'closed_in', incarnation)
      redis.call('ZADD', closed, after, ARGV[index])
      redis.call('SREM', unclosed, ARGV[index])
    end
  end
  return {'ok'}
end
if op == 'reopen' then
  -- Each participant that joins asks again. \
But the fence lets no older incarnation close anything after the first time.
  local last = redis.call('HMGET', fence, 'reopened_in', 'reopened_from')
  if last[1] == incarnation and tonumber(last[2]) <= tonumber(ARGV[5]) then return {'ok'} end
  for _, token in ipairs(redis.call('ZRANGEBYSCORE', closed, ARGV[5], '+inf')) do
    if tonumber(redis.call('HGET', prefix .. token, 'closed_in') or '0') < tonumber(incarnation) then
      redis.call('HSET', prefix .. token, 'closed_after', '-1')
      redis.call('ZREM', closed, token)
      redis.call('SADD', unclosed, token)
    end
  end
  redis.call('HSET', fence, 'reopened_in', incarnation, 'reopened_from', ARGV[5])
  return {'ok'}
end
local spared = closed .. ':spared'
if op == 'spare' then
  for index = 5, #ARGV do
    if redis.call('EXISTS', prefix .. ARGV[index]) == 1 then redis.call('SADD', spared, ARGV[index]) end
  end
  return {'ok'}
end
if op == 'prune' or op == 'expire' then
  local old, stay = redis.call('ZRANGEBYSCORE', closed, ARGV[7] or '0', '(' .. ARGV[5], 'LIMIT', ARGV[8] or 0, \
ARGV[6]), 0
  for _, token in ipairs(old) do
    local keyed = ARGV[9] ~= '1' and redis.call('HSTRLEN', prefix .. token, 'key') > 0
    if op == 'expire' and (keyed or redis.call('SISMEMBER', spared, token) == 1) then
      stay = stay + 1
    else
      redis.call('ZREM', by_agent, agent_row(token) or '')
      redis.call('DEL', prefix .. token)
      redis.call('ZREM', all, token)
      redis.call('ZREM', open, token)
      redis.call('ZREM', closed, token)
      redis.call('SREM', moved, token)
      redis.call('SREM', spared, token)
    end
  end
  return {'ok', tostring(#old), tostring(stay)}
end

local token, limit = ARGV[5], tonumber(ARGV[6])
local key = prefix .. token
local function field(name) return redis.call('HGET', key, name) or '' end
local function places() return #field('places') > 1 and field('places') or '' end  -- an empty list is one byte
local function answer(what) return {what, redis.call('HGETALL', key)} end
local before = field('state')
-- A reader maps the state of an old record (`state_of_old_record`), and then expects the mapped one.
local stored_as = {['result-lost'] = 'failed', withdrawn = 'expired'}
local same_state = before == ARGV[7] or before == stored_as[ARGV[7]]
if not same_state or field('claim_id') ~= ARGV[8] or field('claimed_at') ~= ARGV[9] or places() ~= ARGV[10] then
  return answer('other')
end
if #ARGV == 10 then return answer('taken') end

local anew = op == 'claim' or op == 'put-back'
if before == '' and redis.call('ZCARD', all) >= limit then return {'full'} end
-- A release counts only if it came after the gap: the step may have been claimed again in it.
local doubtful = gaps ~= '' and op == 'claim' and field('ended_with') ~= all_gaps
local old_row = agent_row(token)
if anew then redis.call('DEL', key) end
redis.call('HSET', key, unpack(ARGV, 11))
local row = agent_row(token)
if row ~= old_row then
  if old_row then redis.call('ZREM', by_agent, old_row) end
  redis.call('ZADD', by_agent, 0, row)
end
if doubtful and field('kind') == 'step' then redis.call('HSET', key, 'claim_id', 'gap') end
if all_gaps ~= '' and (op == 'end' or op == 'settle') then redis.call('HSET', key, 'ended_with', all_gaps) end

if anew then redis.call('ZADD', all, field('claimed_at'), token) end
if field('state') == 'claimed' then redis.call('ZADD', open, 'NX', field('claimed_at'), token) \
else redis.call('ZREM', open, token) end
if places() ~= '' then redis.call('SADD', moved, token) end
if anew or op == 'place' then
  redis.call('ZREM', closed, token)
  redis.call('SADD', unclosed, token)
end
if op == 'place' and field('kind') == 'question' then redis.call('SREM', spared, token) end
return answer('taken')
"""

_SCRIPT: Final = f"""{redis_history.SCRIPT}
local function operate(ARGV, all_gaps, gaps) {_OPERATIONS} end
local client = cjson.decode(table.remove(ARGV))
local connected, run, count, all_gaps, gaps = follow(KEYS[7], KEYS[1], client, ARGV[2], ARGV[3], ARGV[4])
return {{connected, run, count, all_gaps, operate(ARGV, all_gaps, gaps)}}
"""

_INTEGERS: Final = frozenset(
    {"ordinal", "incarnation", "session", "claimed_at", "ended_at", "closed_after", "closed_in", "after", "releases"}
)
_BYTES: Final = frozenset(
    {
        "message_id",
        "intent",
        "payload",
        "claim_id",
        "result",
        "accepted",
        "key",
        "arguments",
        "traits",
        "order",
        "sent_by",
        "order_of_backers",
    }
)

_decode_places: Final = msgspec.msgpack.Decoder(tuple[Place, ...]).decode


class RedisEffects(BaseEffects):
    """`EffectBackend` on a Redis server.

    Args:
        url: ``redis://[user:password@]host:port[/database][?fsync=relaxed&replicas=N]``, or ``rediss://``.
        cluster: The cluster's name.
        identity: Returns the cluster's identity, once it is known; None: the cluster has only a name.
        settled: See `ParticipantConfig.settled_ledgers`.
        folder: The participant's own folder.

    Raises:
        ConfigError: The client library is not installed, or the URL is wrong.
    """

    shared = True
    ledger_name = SHARED
    covers = staticmethod(covered_by_shared)

    def __init__(
        self,
        url: str,
        *,
        cluster: str,
        identity: Callable[[], ClusterIdentity] | None = None,
        settled: Sequence[str] = (),
        folder: Path | None = None,
    ) -> None:
        self._client = client = RedisClient(url, _SCRIPT)
        self._redis = client.redis
        self._call = client.call
        self.shown = client.shown
        self._cluster = cluster
        self._identity = identity
        self._expired_before = 0
        """Expiry has already processed all entries before this epoch."""
        file = None if folder is None else folder / "redis-seen.json"
        self._history = redis_history.SeenCounters(
            client.shown, fixed=bool(client.replicas), settled=settled, file=file
        )
        self._open: dict[str, tuple[Entry, FencingToken]] = {}
        """Unfinished claims seen by local turns. If the server loses one, it is written again."""

    @property
    def _keys(self) -> list[str]:
        """All key names. ACLs can match the cluster's name, and the identity separates clusters of the same name."""
        identity = self._cluster if self._identity is None else self._identity()
        base = f"cleancut:{{{self._cluster}}}:" + ("" if identity == self._cluster else f"{identity}:")
        return [base + name for name in ("fence", "all", "open", "closed", "e:", "moved", "history")]

    async def open(self, fence: FencingToken) -> None:
        self._open.clear()
        await self._run("open", fence)

    def close_gaps(self, names: Sequence[str]) -> None:
        self._history.closed = [name for name in names if name.startswith("redis/")]

    async def losses(self, fence: FencingToken) -> list[Alert]:
        """See `BackendExtras`. Each operation compares the counters, and this one changes nothing else."""
        await self._run("open", fence)
        lost = f"{self.shown} may have lost writes in a failover or a restore"
        return [Alert(kind=GAP, gap=name, detail=lost) for name in self._history.gaps.split(", ") if name]

    async def _decide(self, what: Operation, token: str, fence: FencingToken, rule: Rule) -> Claimed | Known:
        # The first guess saves a read: the claim as it was last seen, or no entry.
        entry = self._open[token][0] if token in self._open and what != "claim" else None
        is_a_guess = True
        while True:
            try:
                answer = applied(rule, entry)[1]
            except Refused:
                if not is_a_guess:
                    raise
                entry = (await self._swap(what, token, fence, entry, entry))[1]
                is_a_guess = False
                continue
            if answer.entry is entry and not is_a_guess:
                break
            taken, entry = await self._swap(what, token, fence, entry, answer.entry)
            if taken:
                break
            if entry is None and what != "claim":
                entry = await self._restore_claim(token)
            is_a_guess = False
        assert entry is not None, "a rule that is not refused leaves an entry"
        if what == "claim" and entry.state is State.CLAIMED:
            self._open[token] = entry, fence
            if entry.claim_id == _NOBODY:
                lost = f"{self._client.shown} may have lost writes ({self._history.gaps or 'settled since'})"
                gaps = tuple(name for name in self._history.gaps.split(", ") if name)
                return Known(entry, doubt=f"may have been done before: {lost}", gaps=gaps)
        return type(answer)(entry)

    async def _swap(
        self, what: str, token: str, fence: FencingToken, old: Entry | None, new: Entry | None
    ) -> tuple[bool, Entry | None]:
        """Write `new` if the server has `old`. Returns whether it had, and what it has now.

        Entries have no version number, since earlier releases may write concurrently. So the server compares the fields
        that the rules depend on, and only changed fields are written.
        """
        seen = ("",) * 4 if old is None else (old.state, old.claim_id, old.claimed_at, old.places or "")
        fields: list[object] = []
        if new is not old:
            for name in Entry.__struct_fields__:
                value = getattr(new, name)
                if (
                    old is None
                    or what == "claim"
                    or name == "state"  # it may have been mapped from an old record
                    or value != getattr(old, name)
                    or (what, name) == ("place", "closed_after")
                ):
                    fields += (name, value)
        outcome, pairs = await self._run(what, fence, token, EFFECTS_MAX, *map(_flat, (*seen, *fields)))
        current = self._note(_entry(dict(zip(pairs[::2], pairs[1::2], strict=True)))) if pairs else None
        return outcome == b"taken", current

    async def end(
        self, token: str, fence: FencingToken, claim_id: bytes, state: State, *, result: bytes = b"", reason: str = ""
    ) -> Claimed | Known:
        """See `EffectBackend.end`. After a lost answer it can be called again, and gives the same answer."""
        if len(result) > REDIS_RESULT_BYTES_MAX:
            reason = (
                f"it was done, and its result has {len(result)} bytes, and Redis keeps at most {REDIS_RESULT_BYTES_MAX}"
            )
            state = State.RESULT_LOST
            result = b""
        answer = await super().end(token, fence, claim_id, state, result=result, reason=reason)
        entry = answer.entry
        same = (entry.state, entry.result, entry.reason, entry.claim_id) == (state, result, reason, claim_id)
        return Claimed(entry) if same and not entry.settled else answer

    async def entry(self, token: str) -> Entry | None:
        fields = await self._call(self._redis.hgetall(self._keys[4] + token))
        return self._note(_entry(fields)) if fields else await self._restore_claim(token)

    async def _restore_claim(self, token: str) -> Entry | None:
        """Write an open claim again that the server has lost, so that its result or answer has a place."""
        if token not in self._open:
            return None
        entry, fence = self._open[token]
        return (await self._swap("put-back", token, fence, None, entry))[1]

    def _note(self, entry: Entry) -> Entry:
        held = self._open.pop(entry.token, None)
        if held is not None and entry.state is State.CLAIMED:
            self._open[entry.token] = entry, held[1]
        return entry

    async def entries(self, states: Collection[State] = (State.CLAIMED,)) -> list[Entry]:
        index = self._keys[2] if set(states) == {State.CLAIMED} else self._keys[1]
        entries = await self._read(await self._call(self._redis.zrange(index, 0, -1)))
        return by_time(entries, states)

    async def select_entries(self, wanted: Selection, fence: FencingToken) -> list[Entry]:
        """See `BackendExtras`."""
        size = min(wanted.steps or _READ_AT_ONCE, _READ_AT_ONCE)
        if wanted.agent:
            await self._index_agents(fence)
            batches = self._newest_of_agent(wanted.agent, wanted.before, size)
        else:
            batches = self._newest(wanted.before, size)
        selected: list[Entry] = []
        steps = 0
        async with aclosing(batches):
            async for tokens in batches:
                for entry in await self._read(tokens):
                    if wanted.before is None or cursor(entry) < wanted.before:
                        selected.append(entry)
                        steps += entry.kind is Kind.STEP
                if wanted.steps is not None and steps >= wanted.steps:
                    break
        return selected

    async def steps_after(self, epoch: int, limit: int) -> tuple[list[Entry], int]:
        """See `BackendExtras`. Of the steps that are only counted, no arguments or results leave the server."""
        keys = self._keys
        unclosed = await self._unclosed(None)
        tokens = list(unclosed.union(await self._call(self._redis.zrangebyscore(keys[3], epoch, "+inf"))))
        steps: list[tuple[int, bytes]] = []
        for start in range(0, len(tokens), _READ_AT_ONCE):
            batch = tokens[start : start + _READ_AT_ONCE]
            pipe = self._redis.pipeline(transaction=False)
            for token in batch:
                pipe.hmget(keys[4] + token.decode(), ["kind", "state", "claimed_at"])
            for token, (kind, state, claimed_at) in zip(batch, await self._call(pipe.execute()), strict=True):
                if kind and _text(kind) == Kind.STEP.value and _text(state) != State.RELEASED.value:
                    steps.append((int(claimed_at), token))
        return await self._read([token for _, token in sorted(steps)[:limit]]), len(steps)

    async def _newest(self, before: Cursor | None, size: int) -> AsyncGenerator[list[bytes]]:
        """Yield batches of tokens, newest first."""
        index = self._keys[1]
        upper = "+inf" if before is None else str(before[0])
        while rows := await self._call(self._redis.zrevrangebyscore(index, upper, "-inf", 0, size, withscores=True)):
            # Scores are rounded times, so a batch must include all entries that share its lowest score.
            lowest = rows[-1][1]
            yield await self._call(self._redis.zrangebyscore(index, lowest, rows[0][1]))
            upper = f"({lowest!r}"

    async def _newest_of_agent(self, agent: str, before: Cursor | None, size: int) -> AsyncGenerator[list[bytes]]:
        """Yield batches of one agent's tokens, newest first."""
        index = f"{self._keys[1]}:agents"
        lower = f"({agent}\x00"
        upper = f"({agent}\x01" if before is None else f"{lower}{before[0]:020}\x00{before[1]}"
        while rows := await self._call(self._redis.zrevrangebylex(index, upper, lower, 0, size)):
            yield [row.split(b"\x00", 2)[2] for row in rows]
            upper = f"({_text(rows[-1])}"

    async def _index_agents(self, fence: FencingToken) -> None:
        """Complete the index by agent, which older data lacks. Only tokens leave the server."""
        if (await self._run("count-unindexed", fence))[1] <= 0:
            return
        async for tokens in self._newest(None, _READ_AT_ONCE):
            await self._run("index-agents", fence, *tokens)

    async def _read(self, tokens: list[bytes]) -> list[Entry]:
        entries: list[Entry] = []
        prefix = self._keys[4]
        for start in range(0, len(tokens), _READ_AT_ONCE):
            pipe = self._redis.pipeline(transaction=False)
            for token in tokens[start : start + _READ_AT_ONCE]:
                pipe.hgetall(prefix + token.decode())
            # An entry may have been deleted in between.
            entries += [_entry(fields) for fields in await self._call(pipe.execute()) if fields]
        # Sort here, since the score in Redis is a float and not exact to the nanosecond.
        return by_time(entries, tuple(State))

    async def loose(self) -> list[Entry]:
        return await self.perhaps_undone(None)

    async def perhaps_undone(
        self, fence: FencingToken | None, *, of: Callable[[str], bool] | None = None, closed_from: int | None = None
    ) -> list[Entry]:
        """See `EffectBackend`. It costs nothing for the steps of turns that were closed before."""
        keys = self._keys
        tokens = await self._unclosed(fence) | set(await self._call(self._redis.smembers(keys[5])))
        if closed_from is not None:
            tokens.update(await self._call(self._redis.zrangebyscore(keys[3], closed_from, "+inf")))
        return await self._read(sorted(tokens) if of is None else await self._of_agents(sorted(tokens), of))

    async def _unclosed(self, fence: FencingToken | None) -> set[bytes]:
        """Return the tokens whose turns are not closed. With a fence, repair their index, which older builds omit."""
        every = self._keys[1]
        closed = self._keys[3]
        unclosed = f"{closed}:not"
        pipe = self._redis.pipeline(transaction=False)
        pipe.zcard(every)
        pipe.zcard(closed)
        pipe.smembers(unclosed)
        count, closed_count, listed = await self._call(pipe.execute())
        if len(listed) == count - closed_count:
            return set(listed)
        # This is not done in a script, since the server would answer nobody else meanwhile.
        ended = set(await self._call(self._redis.zrange(closed, 0, -1)))
        actual = set(await self._call(self._redis.zrange(every, 0, -1))) - ended
        if fence is not None:
            wrong = sorted(actual.symmetric_difference(listed))
            for start in range(0, len(wrong), _READ_AT_ONCE):
                await self._run("index", fence, *wrong[start : start + _READ_AT_ONCE])
        return actual

    async def _of_agents(self, tokens: list[bytes], wanted: Callable[[str], bool]) -> list[bytes]:
        matches: list[bytes] = []
        prefix = self._keys[4]
        for start in range(0, len(tokens), _READ_AT_ONCE):
            batch = tokens[start : start + _READ_AT_ONCE]
            pipe = self._redis.pipeline(transaction=False)
            for token in batch:
                pipe.hget(prefix + token.decode(), "agent")
            agents = await self._call(pipe.execute())
            matches += [token for token, agent in zip(batch, agents, strict=True) if agent and wanted(_text(agent))]
        return matches

    async def close_turn(self, tokens: Iterable[str], after: int, fence: FencingToken) -> None:
        tokens = tuple(tokens)
        for token in tokens:
            self._open.pop(token, None)
        await self._run("close", fence, after, *tokens)

    async def reopen(self, base: int, fence: FencingToken) -> None:
        await self._run("reopen", fence, base)

    async def prune(self, oldest: int, fence: FencingToken) -> int:
        gone = 0
        while True:
            count = int((await self._run("prune", fence, oldest, _PRUNED_AT_ONCE))[1])
            gone += count
            if count < _PRUNED_AT_ONCE:
                return gone

    async def expire(self, oldest: int, fence: FencingToken, *, keys: bool = False) -> None:
        first = self._expired_before
        stay = 0
        count = _PRUNED_AT_ONCE
        while count == _PRUNED_AT_ONCE:
            answer = await self._run("expire", fence, oldest, _PRUNED_AT_ONCE, first, stay, int(keys))
            count = int(answer[1])
            stay = stay + int(answer[2])
        self._expired_before = oldest

    async def spare(self, tokens: Iterable[str], fence: FencingToken) -> None:
        await self._run("spare", fence, *tokens)

    async def aclose(self) -> None:
        await self._redis.aclose()

    async def identities(self) -> dict[str, str]:
        """Map the identity of each same-named cluster on this server to its completed migration's target, or ""."""
        base = f"cleancut:{{{self._cluster}}}:"
        targets = {}

        async def scan() -> list[bytes]:
            return [key async for key in self._redis.scan_iter(f"{base}*fence", count=10_000)]

        for key in await self._call(scan()):
            identity = _text(key).removeprefix(base).removesuffix("fence").removesuffix(":") or self._cluster
            targets[identity] = _text(await self._call(self._redis.hget(key, "whole_in")) or b"")
        return targets

    async def hand_over(self, to: str) -> tuple[list[Entry], set[str], bool]:
        """Fence all writers. Returns the entries, the tokens exempt from expiry, and whether writes may be lost."""
        await self._call(self._redis.hset(self._keys[0], "moved_to", to))
        await self.open(_NEVER)
        spared = await self._call(self._redis.smembers(f"{self._keys[3]}:spared"))
        return await self.entries(tuple(State)), set(map(_text, spared)), bool(self._history.gaps)

    async def handed_over(self, to: str) -> None:
        """Mark the migration complete. A later copy to another target would lack all subsequent steps."""
        await self._call(self._redis.hset(self._keys[0], "whole_in", to))

    async def _run(self, operation: str, fence: FencingToken, *arguments: object) -> list[Any]:
        keys = self._keys
        seen, client = self._history.request(keys[6])
        run, count, gaps, response = await self._client.run(
            keys, [operation, fence.incarnation, fence.participant, fence.session, *arguments, client]
        )
        self._history.answered(keys[6], seen, _text(run), count, _text(gaps))
        status = response[0]
        if status == b"fenced":
            which = _text(response[1])
            highest = _text(response[2])
            raise FencedError(
                f"the effect ledger refuses {fence.participant}: it is of incarnation {fence.incarnation}, session "
                f"{fence.session}, and {which} {highest} has begun"
            )
        if status == b"moved":
            raise StoreError(
                "open",
                self.shown,
                f"the effect ledger's steps were moved to {_text(response[1])}: set log= and remove effects=",
            )
        if status == b"full":
            raise LimitExceeded(
                f"the effect ledger is full ({EFFECTS_MAX} steps). Steps are kept while a retained epoch could replay "
                "them, so retain fewer epochs (`cleancut policy set`, `epoch unpin`). Steps with a key expire only "
                "with the setting expire_keys"
            )
        return cast("list[Any]", response)


def _flat(value: object) -> bytes | int | str:
    if isinstance(value, bool):
        return int(value)
    if isinstance(value, (Kind, State)):
        return value.value
    if isinstance(value, tuple):
        return msgspec.msgpack.encode(value)
    assert isinstance(value, (bytes, int, str)), "an entry is flat"
    return value


def _text(value: bytes | str) -> str:
    return value.decode() if isinstance(value, bytes) else value


def _entry(fields: dict[bytes, bytes]) -> Entry:
    """Read an entry from its hash. Unknown fields are skipped.

    Raises:
        StoreError: The hash is not a valid effect ledger entry.
    """
    known: dict[str, Any] = {}
    try:
        for key, value in fields.items():
            name = key.decode()
            if name not in Entry.__struct_fields__:
                continue
            if name in _BYTES:
                known[name] = value
            elif name in _INTEGERS:
                known[name] = int(value)
            elif name == "places":
                known[name] = _decode_places(value)
            elif name == "settled":
                known[name] = value == b"1"
            elif name in {"kind", "state"}:
                known[name] = (Kind if name == "kind" else State)(value.decode())
            else:
                known[name] = value.decode()
        return Entry(**known)
    except (ValueError, TypeError, msgspec.MsgspecError) as error:
        raise StoreError("get", "effects", f"a ledger entry cannot be decoded: {printable(error)}") from None

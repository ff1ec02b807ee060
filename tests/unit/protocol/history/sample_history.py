"""Writes turns into segments of the history."""

import random

import msgspec

from protocol.envelope import OUTSIDE, Envelope
from protocol.headers import LABEL
from protocol.history.names import TOMBSTONES, TURNS
from protocol.history.records import COMMITTED, FORGOTTEN, Turn, encode_turn
from protocol.history.segments import OpenBlock, encode_segment

DAY = 86_400_000_000


def turn(number, agent="order/1", token="", *, incarnation=1, after=0, outcome=COMMITTED):
    identity = random.Random(number).randbytes(16) if number % 16 == 0 else number.to_bytes(16, "big")
    message = Envelope(
        identity, OUTSIDE, agent, "Order", 1, msgspec.msgpack.encode(number), token=token or f"t{number}"
    )
    return Turn(number, 1000, incarnation, after, message, outcome, "", 1)


def write(store, turns, links=None, prefix=TURNS):
    blocks = []
    growing = OpenBlock()
    for turn in turns:
        if growing.add(turn, encode_turn(turn)):
            blocks.append(growing.sealed())
            growing = OpenBlock()
    key, data = encode_segment(prefix, blocks + [growing.sealed() for _ in growing.records[:1]], links or {})
    store.put(key, data)
    return key


def forget(store, agent, number, **where):
    write(store, [turn(number, agent, outcome=FORGOTTEN, **where)], prefix=TOMBSTONES)


def of_case(number, case, outcome, kind="order", **where):
    record = turn(case, f"{kind}/{case}", f"t{case}", outcome=outcome, **where)
    message = msgspec.structs.replace(record.message, headers=((f"{LABEL}third", str(case % 3)),))
    return msgspec.structs.replace(record, number=number, message=message)

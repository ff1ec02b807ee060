"""Checks every epoch of a store without Cleancut: its signatures, its channels, and the money of `cleancut demo`.

cleancut demo --dir ./demo
python examples/check_cut.py ./demo/store/demo ./demo/cluster.secret

It follows docs/design/objects.md, for unencrypted stores of format 2. It needs blake3, cryptography and msgspec.
"""

import base64
import json
import struct
import sys
import zlib
from collections.abc import Iterator
from compression import zstd
from functools import lru_cache
from pathlib import Path
from typing import Any

from blake3 import blake3
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from msgspec.msgpack import decode

START_CENTS = 100_000
SOURCE, TARGET, TYPE, BODY = 1, 2, 3, 5  # items of a message
Map = dict[str, Any]


class Unsound(Exception):
    pass


def require(condition: object, problem: str) -> None:
    if not condition:
        raise Unsound(problem)


def digest(data: bytes) -> str:
    return f"b3:{blake3(data).hexdigest()}"


def canonical(document: object) -> bytes:
    return json.dumps(document, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode()


def check_signatures(manifest: Map, secret: bytes) -> None:
    key = blake3(secret, derive_key_context="cleancut v1 manifest signature").digest()
    signed = {name: value for name, value in manifest.items() if name != "ed25519"}
    mac = blake3(canonical(signed | {"signature": ""}), key=key).hexdigest()
    require(manifest["signature"] == f"b3k:{mac}", "the manifest's MAC is wrong")
    seed = blake3(key, derive_key_context="cleancut v1 manifest key pair").digest()
    public_key = Ed25519PrivateKey.from_private_bytes(seed).public_key()
    try:
        public_key.verify(base64.b64decode(manifest["ed25519"]), b"cleancut manifest\0" + canonical(signed))
    except InvalidSignature:
        raise Unsound("the manifest's Ed25519 signature is wrong") from None


def holds(shards: Map | str, agent: str) -> bool:
    """Whether an agent is in a set of shards, which is given as a map or as ranges."""
    kind = agent.partition("/")[0]
    shard = (zlib.crc32(agent.encode()) * 0x9E3779B1 % 2**32) >> 22
    if isinstance(shards, str):
        ranges = dict(part.split(":") for part in shards.split()).get(kind, "")
        bounds = (map(int, text.split("-")) for text in ranges.split(",") if text)
        return any(first <= shard <= last for first, last in bounds)
    mask = int(dict(shards.get("masks", ())).get(kind, "0"), 16)
    return bool(mask >> shard & 1) and agent not in shards.get("named", ())


@lru_cache(64)
def read_pack(store: Path, pack: str) -> dict[str, bytes]:
    """Return a pack's chunks by their digests, which are computed here."""
    data = (store / "packs" / pack[3:5] / pack[3:]).read_bytes()
    index, count = struct.unpack_from(">QI", data, len(data) - 17)
    chunks = {}
    for _, offset, size, _, is_compressed in struct.iter_unpack(">32sQIIB", data[index : index + 49 * count]):
        stored = data[offset : offset + size]
        chunk = zstd.decompress(stored) if is_compressed else stored
        chunks[digest(chunk)] = chunk
    return chunks


def join(store: Path, references: list[Any]) -> bytes:
    chunks = [read_pack(store, pack).get(chunk) for chunk, pack, _ in references]
    require(None not in chunks, "a pack lacks a chunk")
    return b"".join(chunks)


def read_list(store: Path, references: list[Any]) -> list[Any]:
    return decode(join(store, references)) if references else []


def read_object(store: Path, name: str) -> bytes:
    data = (store / "snapshots" / name[3:]).read_bytes()
    require(digest(data) == name, f"the object {name} is damaged")
    return data


def read_snapshot(store: Path, name: str) -> tuple[Map, dict[str, bytes]]:
    """Return the head of a local snapshot, and its records after all layers."""
    data = read_object(store, name)
    frames = []
    offset = 8
    while offset < len(data):
        size, _ = struct.unpack_from(">II", data, offset)
        frames.append(decode(zstd.decompress(data[offset + 8 : offset + 8 + size])))
        offset += 8 + size
    head, _, below = frames[0]
    records = read_snapshot(store, below)[1] if below else {}
    for frame in frames[1:]:
        for agent, steps in frame.items():
            for step in steps:
                parts = [step] if isinstance(step, bytes) else step
                old = records.get(agent, b"")
                records[agent] = b"".join(part if isinstance(part, bytes) else old[part[0] : part[1]] for part in parts)
    return head, {agent: record for agent, record in records.items() if record}


def read_sleepers(store: Path, file: Map) -> dict[str, bytes]:
    data = join(store, file["chunks"])

    def frame(offset: int) -> Any:
        return decode(zstd.ZstdDecompressor().decompress(data[offset:]))

    directory = frame(file["directory"])
    records = {}
    for page in range(len(directory["firsts"])):
        agents, encoded = map(frame, directory["offsets"][2 * page : 2 * page + 2])
        records.update(zip(agents, encoded, strict=True))
    return {agent: record for agent, record in records.items() if holds(file["shards"], agent)}


def agents_in(store: Path, records: dict[str, bytes]) -> dict[str, Map]:
    newest = {}
    for file in decode(records["/"])["files"] if "/" in records else ():
        newest |= read_sleepers(store, file)
    newest |= {agent: record for agent, record in records.items() if agent and not agent.startswith("/")}
    decoded = {agent: decode(record) for agent, record in newest.items()}
    return {agent: record for agent, record in decoded.items() if record != {"id": agent, "state_version": 0}}


def in_flight(store: Path, channel: Map) -> Iterator[list[Any]]:
    data = join(store, channel.get("chunks", []))
    offset = items = 0
    while offset < len(data):
        kind, size = struct.unpack_from(">BI", data, offset)
        if kind == 1:
            yield decode(data[offset + 5 : offset + 5 + size])
        offset += 5 + size
        items += 1
    require(items == channel["items"] == channel["closed_at"] - channel["received"], "a channel's record is incomplete")


def check_channels(heads: dict[str, Map]) -> None:
    sent = {(name, end["target"]): end for name, head in heads.items() for end in head["outgoing"]}
    received = {(end["source"], name): end for name, head in heads.items() for end in head["incoming"]}
    require(sent.keys() == received.keys(), "a channel has only one end")
    for (source, target), out in sent.items():
        into = received[source, target]
        if heads[source]["epoch"] == heads[target]["epoch"]:
            fits = into["received"] <= into["closed_at"] == out["sent"] and into["digest"] == out["digest"]
        else:
            fits = into["last"] <= out["sent"] and out["last"] <= into["closed_at"]
        require(fits, f"the two ends of the channel from {source} to {target} disagree")


def suspended_part(store: Path, row: Map, head: Map, agents: dict[str, Map]) -> tuple[dict[str, Map], list[Any]]:
    """Return the agents and messages that count in a row with `left`. The others have been resumed elsewhere."""
    shards = row.get("shards", {})

    def counts(agent: str) -> bool:
        return agent in row.get("agents", ()) or holds(shards, agent)

    unrouted = read_list(store, head.get("unrouted", []))
    has_all_shards = head.get("shards", {}).get("masks", []) == shards.get("masks", [])
    is_whole = has_all_shards and all(map(counts, agents)) and not row["left"].get("emptied")
    messages = [message for message in unrouted if is_whole or counts(message[SOURCE])]
    messages += [message for message in read_list(store, head.get("backlog", [])) if holds(shards, message[TARGET])]
    return {agent: record for agent, record in agents.items() if counts(agent)}, messages


def read_cut(store: Path, manifest: Map) -> tuple[dict[str, Map], list[Any]]:
    """Check the channels, and return all agents and all messages that no turn has handled."""
    members = manifest["members"]
    if isinstance(members, str):
        members = json.loads(read_object(store, members))
    heads, everyone, messages = {}, {}, []
    for participant, (_, snapshot, *more) in members.items():
        head, records = read_snapshot(store, snapshot)
        agents = agents_in(store, records)
        if more and isinstance(more[0], dict) and "left" in more[0]:
            agents, waiting = suspended_part(store, more[0], head, agents)
        else:
            heads[participant] = head
            waiting = read_list(store, head.get("unrouted", [])) + read_list(store, head.get("backlog", []))
            waiting += [message for channel in head["incoming"] for message in in_flight(store, channel)]
        require(everyone.keys().isdisjoint(agents), f"{participant} has an agent that another member has too")
        everyone |= agents
        messages += waiting
        messages += [message for record in agents.values() for message in read_list(store, record.get("mailbox", []))]
    check_channels(heads)
    return everyone, messages


def check_money(store: Path, agents: dict[str, Map], messages: list[Any]) -> str:
    balances = []
    for agent, record in agents.items():
        if agent.startswith("account/"):
            fields = {field["name"]: field.get("segments") for field in record.get("fields", ())}
            chunks = [reference for segment in fields.get("balance") or () for reference in segment]
            balances.append(decode(join(store, chunks)) if chunks else START_CENTS)
    transfers = [decode(message[BODY])["cents"] for message in messages if message[TYPE] == "Transfer"]
    total = sum(balances) + sum(transfers)
    require(total == len(balances) * START_CENTS, f"{len(balances)} accounts have {total} cents")
    return f"{len(balances)} accounts and {len(transfers)} transfers have {total} cents"


def main(store: Path, secret_file: Path) -> int:
    secret = bytes.fromhex(secret_file.read_text())
    paths = sorted(store.glob("epochs/*.json"))
    if not paths:
        sys.exit(f"{store} has no epochs: name the folder in the store that has the cluster's name")
    failures = 0
    for path in paths:
        try:
            manifest = json.loads(path.read_bytes())
            if "forsaken" in manifest:
                continue  # a tombstone
            check_signatures(manifest, secret)
            require(manifest["epoch"] == int(path.stem), "this is the manifest of another epoch")
            print(f"epoch {int(path.stem)} is sound: {check_money(store, *read_cut(store, manifest))}")
        except (Unsound, OSError, ValueError, zstd.ZstdError) as problem:
            print(f"epoch {int(path.stem)} is NOT sound: {problem}")
            failures += 1
    return min(failures, 1)


if __name__ == "__main__":
    sys.exit(main(*map(Path, sys.argv[1:])) if len(sys.argv) == 3 else __doc__)

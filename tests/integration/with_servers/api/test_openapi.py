"""The API does what its OpenAPI document says. `API_EXAMPLES=30` in the environment looks deeper."""

import asyncio
import json
import os
import subprocess
import sys

import pytest

from docs.generate.__main__ import OPENAPI
from participant import DeadLetter
from tests.support.clusters.cli_cluster import ROOT
from tests.support.clusters.operator_world import Ask, Buyer, Order, shop
from tests.support.waiting import until


class Careless(Buyer, kind="careless"):
    failure = DeadLetter()


def without_other_keys(part):
    """Forbid keys that a schema does not list, as a generated Go client does. `allOf` only requires keys of a body."""
    if isinstance(part, list):
        return list(map(without_other_keys, part))
    if not isinstance(part, dict):
        return part
    closed = {key: child if key == "allOf" else without_other_keys(child) for key, child in part.items()}
    is_record = part.get("type") in ("object", ["object", "null"]) and "required" in part
    return {"additionalProperties": False} | closed if is_record else closed


@pytest.mark.thorough
@pytest.mark.timeout(600)
async def test_each_route_answers_as_the_document_says(tmp_path):
    async with shop(tmp_path, durability="turn") as world:
        agents = (Buyer("main"), Buyer("asks"), Buyer("doubts"), Careless("main"))
        host = await world.join("p1", *agents, durability="turn")
        await host.call("buyer/main", Order("1", "works"), token="t1")
        message = (await host.ingest("buyer/main", Order("1", "works"), token="t1")).id.hex()
        await host.ingest("buyer/asks", Ask("go on?", 3600))
        await host.ingest("buyer/doubts", Order("2"))
        await host.ingest("careless/main", Order("3", "diverge"))
        (question,) = await world.open_questions()
        (doubt,) = await world.in_doubt()
        await until(lambda: host.dead_letters)
        _, epoch = await world.call("POST", "/v1/epochs", {"wait": True})
        await world.call("POST", f"/v1/epochs/{epoch['epoch']}/pin", {"name": "kept"})
        await world.call("POST", "/v1/keys", {"name": "kept", "role": "viewer"})
        there = {"agent": "buyer/main", "epoch": "latest", "token": "t1", "message": message, "name": "kept"}
        there |= {
            "GET /v1/epochs/{epoch}/state": {"epoch": "latest", "query": {"agent": "buyer/asks"}},
            "POST /v1/epochs/{epoch}/pin": {"epoch": "latest", "body": {"name": "other"}},
            "POST /v1/agents/{agent}/messages": {
                "agent": "buyer/main",
                "body": {"type": "Order", "body": {"id": "4", "how": ""}},
            },
            "POST /v1/effects/{token}/settle": {"token": doubt["token"], "body": {"result": {"number": 1}}},
            "POST /v1/questions/{token}/answer": {"token": question["token"], "body": {"answer": True}},
            "POST /v1/dead-letters/retry": {"body": {"all": True}},
            "POST /v1/dead-letters/drop": {"body": {"all": True}},
            "PUT /v1/coordinators/{id}": {"body": {"raft": "", "http": ""}},
            "POST /v1/agents/{agent}/copy": {"agent": "buyer/main", "body": {"to": "buyer/main"}},
            "PUT /v1/limits/{limit}": {"body": {"concurrency": 1}},
            "POST /v1/agents/find": {"body": {"kind": "buyer"}},
            "POST /v1/agents/shares": {"body": {"wanted": {"holders": {}, "types": []}}},
            "POST /v1/agents/forget": {"body": {"pattern": "buyer/none-*"}},
            "POST /v1/tasks/cancel": {"body": {"tokens": ["none"]}},
            "POST /v1/tasks/retry": {"body": {"tokens": ["none"]}},
            "POST /v1/agents/erase": {"body": {"pattern": "buyer/none-*"}},
            "POST /v1/blocked-turns/accept": {"body": {"turns": {"buyer/main": message}}},
            "POST /v1/blocked-turns/end": {"body": {"turns": {"buyer/main": message}}},
            "POST /v1/gaps/close": {"body": {"gap": "recover/1"}},
            "POST /v1/keys": {"body": {"name": "new", "role": "client"}},
        }
        document = await world.made.get("/v1/openapi.json")
        assert document == json.loads(OPENAPI.read_text())
        for route, body in (("messages", {"type": "\ud800", "body": {}}), ("cancel", {"token": "\ud800"})):
            assert (await world.refused("POST", f"/v1/agents/buyer/main/{route}", body))[:2] == (400, "bad-value")
        token = world.made.keys.token("operator")
        ended = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, ROOT / "tests/support/clusters/api_requests.py"],
            input=json.dumps([world.made.c1.url, token, without_other_keys(document), there]),
            env=os.environ | {"PYTHONHASHSEED": "0", "PYTHONSAFEPATH": "1", "NO_PROXY": "*"},
            cwd=tmp_path,
            capture_output=True,
            text=True,
            check=False,
        )
    assert ended.returncode == 0, ended.stderr
    failures, succeeded, others = json.loads(ended.stdout)
    assert not failures, "\n\n".join(f"{route}: {what}" for route, what in failures.items())
    assert len(succeeded) > 3 * len(others), others


def test_command_prints_the_openapi_document():
    printed = subprocess.run([sys.executable, "-m", "cleancut", "openapi"], cwd=ROOT, capture_output=True, check=True)
    assert printed.stdout == OPENAPI.read_bytes()

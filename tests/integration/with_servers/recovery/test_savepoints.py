"""Savepoints over the API: names that coordinators agree on, keep through restarts, and take in place of numbers."""

from __future__ import annotations

import asyncio
import json
from typing import TYPE_CHECKING, Any

import pytest

from tests.integration.coordinators import ScriptedParticipant, cluster
from tests.support.waiting import until

if TYPE_CHECKING:
    from tests.integration.coordinators import Cluster

pytestmark = pytest.mark.timeout(120)


async def trigger(running: Cluster) -> int:
    status, document, _ = await running.call("POST", "/v1/epochs", {"reason": "test", "wait": True})
    assert status == 201, document
    assert document["state"] == "committed", document
    return int(document["epoch"])


async def refused(running: Cluster, method: str, path: str, body: Any = None, **how: Any) -> tuple[int, str, str]:
    status, document, _ = await running.call(method, path, body, **how)
    assert status >= 400, document
    return status, document["error"]["code"], document["error"]["hint"]


async def test_an_invalid_savepoint_is_refused_with_a_reason(tmp_path):
    """With one committed and one open epoch, each kind of invalid request is sent.

    Only the valid savepoint may exist afterwards.
    """
    async with cluster(tmp_path) as running, ScriptedParticipant(running, "p1") as one:
        assert await refused(running, "DELETE", "/v1/savepoints/x") == (
            404,
            "no-savepoint",
            "there are none yet: `cleancut epoch pin N NAME`",
        )
        number = await trigger(running)
        one.answers = False
        status, document, _ = await running.call("POST", "/v1/epochs", {"wait": False})
        assert status == 201
        still_open = document["epoch"]
        assert (await running.call("POST", f"/v1/epochs/{number}/pin", {"name": "golden"}))[0] == 201
        for path, body, status, code in [
            (f"/v1/epochs/{still_open}/pin", {"name": "x"}, 409, "not-committed"),
            ("/v1/epochs/99/pin", {"name": "x"}, 404, "no-epoch"),
            ("/v1/epochs/start/pin", {"name": "x"}, 400, "bad-epoch"),
            ("/v1/epochs/nothing/pin", {"name": "x"}, 404, "no-savepoint"),
            (f"/v1/epochs/{number}/pin", {}, 400, "bad-value"),
            (f"/v1/epochs/{number}/pin", {"name": 7}, 400, "bad-value"),
            (f"/v1/epochs/{number}/pin", {"name": "x", "keep": True}, 400, "unknown-key"),
            *(
                (f"/v1/epochs/{number}/pin", {"name": name}, 400, "bad-name")
                for name in ("", "7", "1_000", "latest", "start", "../x", "X", "a b", "x" * 64, "\x1b[2J", "é")
            ),
        ]:
            assert (await refused(running, "POST", path, body))[:2] == (status, code), (path, body)
        for name in ("7", "latest", "X", "x" * 64):
            assert (await refused(running, "DELETE", f"/v1/savepoints/{name}"))[:2] == (400, "bad-name")
        assert await refused(running, "GET", "/v1/epochs/goldne") == (404, "no-savepoint", "did you mean golden?")
        assert await refused(running, "DELETE", "/v1/savepoints/zz") == (404, "no-savepoint", "there are golden")
        for role, status in (("viewer", 403), ("participant", 403), (None, 401)):
            for method, path in (("POST", f"/v1/epochs/{number}/pin"), ("DELETE", "/v1/savepoints/golden")):
                assert (await running.call(method, path, {"name": "x"}, role=role))[0] == status
        listed = await running.get("/v1/savepoints")
        assert [(savepoint["name"], savepoint["epoch"]) for savepoint in listed["savepoints"]] == [("golden", number)]


async def test_a_savepoint_name_is_accepted_wherever_an_epoch_is(tmp_path):
    """The older of two epochs gets two names, so a route that ignored the name and used the latest epoch would fail."""
    async with cluster(tmp_path) as running, ScriptedParticipant(running, "p1"):
        first = await trigger(running)
        second = await trigger(running)
        status, document, _ = await running.call("POST", f"/v1/epochs/{first}/pin", {"name": "golden"})
        assert status == 201
        assert document["epoch"] == first
        assert document["outcome"] == "pinned"
        status, document, _ = await running.call("POST", f"/v1/epochs/{first}/pin", {"name": "golden"})
        assert status == 200
        assert document["outcome"] == "already"
        status, document, _ = await running.call("POST", "/v1/epochs/latest/pin", {"name": "golden"})
        assert status == 409
        assert document["error"]["code"] == "name-taken"
        assert f"savepoint golden is epoch {first}" in document["error"]["message"]
        status, document, _ = await running.call("POST", "/v1/epochs/golden/pin", {"name": "alias"})
        assert status == 201
        assert document["epoch"] == first

        shown = await running.get("/v1/epochs/golden")
        assert shown["epoch"] == first
        assert shown["names"] == ["alias", "golden"]
        assert (await running.get(f"/v1/epochs/{second}"))["names"] == []
        assert [epoch["names"] for epoch in (await running.get("/v1/epochs"))["epochs"]] == [[], ["alias", "golden"]]
        only = await running.get("/v1/epochs?named=1")
        assert [epoch["epoch"] for epoch in only["epochs"]] == [first]
        for path in ("why", "agents", "manifest", "state?agent=buyer/p1"):
            assert (await running.get(f"/v1/epochs/golden/{path}"))["epoch"] == first, path
        _, report, _ = await running.call("POST", "/v1/epochs/golden/verify", {})
        assert report["ok"] is True
        assert report["epoch"] == first
        assert (await refused(running, "POST", "/v1/epochs/golden/abort", {}))[:2] == (409, "sealed")
        _, metrics, _ = await running.call("GET", "/metrics")
        assert "cleancut_savepoints 2" in metrics

        status, document, _ = await running.call("DELETE", "/v1/savepoints/alias")
        assert status == 200
        assert document == {"name": "alias", "epoch": first, "names": ["golden"]}
        assert (await refused(running, "GET", "/v1/epochs/alias"))[:2] == (404, "no-savepoint")
        told = [event for event in await happened(running) if event["kind"] in {"epoch-pinned", "epoch-unpinned"}]
        assert [(entry["kind"], entry["epoch"], entry["name"]) for entry in told] == [
            ("epoch-pinned", first, "golden"),
            ("epoch-pinned", first, "alias"),
            ("epoch-unpinned", first, "alias"),
        ]
        assert "DELETE /v1/savepoints/alias by operator" in running.c1.text()


async def happened(running: Cluster) -> list[dict[str, Any]]:
    """All events so far, up to one that the test makes for it."""
    assert (await running.call("PUT", "/v1/policy", {}))[0] == 200
    found: list[dict[str, Any]] = []
    assert running.session is not None
    headers = {"Authorization": f"Bearer {running.keys.token('viewer')}"}
    async with (
        asyncio.timeout(20),
        running.session.get(f"{running.c1.url}/v1/events?since=0", headers=headers) as stream,
    ):
        async for line in stream.content:
            if line.startswith(b"data: "):
                found.append(json.loads(line[6:]))
                if found[-1]["kind"] == "policy-changed" and any(row["kind"] == "epoch-unpinned" for row in found):
                    return found
    raise AssertionError("the stream ended")


@pytest.mark.thorough
async def test_names_survive_the_restart_of_all_coordinators_and_any_of_them_takes_and_knows_them(tmp_path):
    """A savepoint is created through a follower.

    It is replicated state, so a full restart and a rollback must keep it.
    """
    async with cluster(tmp_path, 3, recovery="manual") as running, ScriptedParticipant(running, "p1") as one:
        leader = await running.leader()
        follower = next(coordinator for coordinator in running.coordinators if coordinator is not leader)
        number = await trigger(running)
        await trigger(running)
        status, document, headers = await running.call(
            "POST", f"/v1/epochs/{number}/pin", {"name": "golden"}, at=follower
        )
        assert status == 201
        assert document["epoch"] == number
        assert headers["Cleancut-Leader"] == "0"
        for each in running.coordinators:
            assert (await running.get("/v1/epochs/golden?fresh=1", at=each))["epoch"] == number

        await asyncio.gather(*(coordinator.end() for coordinator in running.coordinators))
        await asyncio.gather(*(coordinator.start() for coordinator in running.coordinators))
        leader = await running.leader()
        for each in running.coordinators:

            async def known(at: Any = each) -> bool:
                status, found, _ = await running.call("GET", "/v1/epochs/golden?fresh=1", at=at)
                return status == 200 and found["epoch"] == number and found["names"] == ["golden"]

            await until(known, f"{each.name} knows it again")
        session = one.session
        await until(lambda: one.is_member and one.session == session, "p1 is back with its session")
        await until(lambda: _restored(running), "the cluster goes back to it")
        assert (await running.get("/v1/epochs/golden?fresh=1", at=leader))["names"] == ["golden"], (
            "a rollback changes none"
        )
        status, document, _ = await running.call("DELETE", "/v1/savepoints/golden", at=leader)
        assert status == 200
        assert document["epoch"] == number


async def _restored(running: Cluster) -> bool:
    """The order to go back by name is taken; a participant that has just come back may not be there yet."""
    status, document, _ = await running.call("POST", "/v1/epochs/golden/restore", {"wait": False})
    assert status in {201, 409, 503, 429}, document
    if status == 201:
        assert document["epoch"] == (await running.get("/v1/epochs/golden"))["epoch"]
    return status == 201

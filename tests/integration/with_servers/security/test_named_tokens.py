"""Named tokens and the audit, on real coordinators and a host."""

import asyncio
import json
import re
import signal

import aiohttp
import pytest

from cleancut import Client, Refused
from coordinator.runtime.http.audit import now_ms
from coordinator.runtime.http.command_log import BEGUN
from coordinator.runtime.http.signed_requests import signer
from docs.generate.openapi import routes
from participant.runtime.shared import revocations
from protocol.audit import FURTHER, ROWS_PER_CALLER_MAX
from protocol.control.messages import Register, encode_control
from protocol.epochs.digests import LEDGER_KEY
from protocol.keys import ClusterKeys
from protocol.tokens import DAY_MS, new_grant, token_of
from tests.integration.coordinators import CLUSTER, ScriptedParticipant
from tests.integration.with_servers.security.token_requests import WRONG_AGENT, bearer, issue, send
from tests.support.clusters.operator_world import Ask, Buyer, shop
from tests.support.programs.client_program import Refund, Say, Speak, Talker, Utterance
from tests.support.waiting import until

ANN = "/v1/agents/talker/ann"
BOB = "/v1/agents/talker/bob"
WRONG_TOKEN = (401, "wrong-token")


@pytest.fixture(autouse=True)
def hosts_trust_the_leaders_word_however_slow_the_machine(monkeypatch):
    monkeypatch.setattr(revocations, "TRUSTED_NS", 600 * 10**9)


def say(text, token=""):
    return {"type": "Say", "body": {"text": text}, "token": token}


async def host_url(made, token):
    """Once the host has heard from the leader what is revoked."""
    url = (await made.get("/v1/hosts"))["hosts"][0]["url"]

    async def takes_it():
        return (await send(made, token, f"{url}/v1/hosts"))[0] == 200

    await until(takes_it)
    return url


async def entries(made, query="", at=None):
    return (await made.get(f"/v1/audit?{query}", at))["entries"]


async def test_a_bound_client_reaches_only_its_agents_on_every_route(tmp_path):
    gate = tmp_path / "gate"
    async with shop(tmp_path, durability="turn") as world:
        made = world.made
        host = await world.join("p1", Buyer("x"), hosts=[Talker], durability="turn")
        ann = await issue(made, "ann", "client", agent="talker/ann")
        talkers = await issue(made, "web", "client", kinds=["talker"])
        await host.ingest("buyer/x", Ask("buy?"))
        await host.ingest("talker/ann", Refund())
        await host.ingest("talker/cat", Refund())
        asked = {question["agent"]: question["token"] for question in await world.open_questions(3)}
        speak = {"type": "Speak", "body": {"gate": str(gate)}, "token": "bobs", "call": True}
        _, bobs = await send(made, talkers, f"{made.c1.url}{BOB}/messages", speak)

        for url in (made.c1.url, await host_url(made, ann)):
            for path, body in (
                (f"{BOB}/messages", say("hi")),
                ("/v1/agents/talker%2Fbob/messages", say("hi")),
                (f"{ANN}a/messages", say("hi")),
                (f"{BOB}/cancel", {}),
                (f"{BOB}/replies/{bobs['message']}", None),
                (f"{BOB}/streams/{bobs['message']}", None),
                ("/v1/inputs/bobs", None),
                ("/v1/streams/bobs", None),
                ("/v1/streams/bobs?wait=0s", None),
                ("/v1/hosts?agent=talker/bob", None),
            ):
                assert await send(made, ann, url + path, body) == WRONG_AGENT, (url, path)
            assert await send(made, talkers, f"{url}/v1/agents/buyer/x/cancel", {}) == WRONG_AGENT
            # Another agent's call is not reached under the own agent's name either.
            assert (await send(made, talkers, f"{url}/v1/streams/bobs?wait=60s"))[1]["events"]
            assert (await send(made, ann, f"{url}{ANN}/streams/{bobs['message']}?wait=0s"))[1]["events"] == []
            assert await send(made, ann, f"{url}{ANN}/replies/{bobs['message']}") == (410, "no-reply")
            assert not (await send(made, ann, f"{url}{ANN}/cancel", {"token": "bobs"}))[1]["cancelled"]
            assert "buyer/x" not in json.dumps(await send(made, talkers, f"{url}/v1/hosts"))
        gate.touch()
        assert (await send(made, talkers, f"{url}/v1/inputs/bobs?wait=60s"))[1]["reply"] == "hello world"
        await send(made, ann, f"{url}{ANN}/cancel", {"token": "not yet"})
        assert (await send(made, talkers, f"{url}{BOB}/messages?wait=60s", say("hi", "not yet")))[0] == 200

        for token, agents in ((ann, {"talker/ann"}), (talkers, {"talker/ann", "talker/cat"})):
            _, found = await send(made, token, f"{made.c1.url}/v1/questions")
            assert {question["agent"] for question in found["questions"]} == agents
            answer = f"{made.c1.url}/v1/questions/{asked['buyer/x']}/answer"
            assert await send(made, token, answer, {"answer": True}) == WRONG_AGENT
        assert await send(made, ann, f"{made.c1.url}/v1/questions?agent=talker/cat") == WRONG_AGENT

        async with Client(coordinators=[made.c1.http], token=ann) as client:
            await client.answer((await client.questions())[0].token, Utterance(7, "yes"))
            assert await client.call("talker/ann", Say("hi"), answer=Utterance) == Utterance(1, "hi")
            assert await client.call("talker/ann", Speak(str(gate)), answer=str) == "hello world"
            with pytest.raises(Refused, match="only for talker/ann"):
                await client.call("talker/bob", Say("hi"))
        assert [entry["what"] for entry in await entries(made, "who=ann&kind=order")] == [
            f"POST /v1/questions/{asked['talker/ann']}/answer"
        ]

        async def servers_that_refused():
            return {entry["server"] for entry in await entries(made, "who=ann&kind=refusal")} == {"c1", "p1"}

        await until(servers_that_refused)


async def test_each_role_has_its_routes_and_tokens_are_valid_only_in_their_cluster_until_expiry(tmp_path):
    async with shop(tmp_path) as world:
        made = world.made
        url = (await world.made.leader()).url
        calling = r"/v1/(hosts|tasks$|tasks/({token}/|cancel$|retry$)|task-status/|inputs/|streams/|questions"
        calling += r"|agents/{agent}/(messages|cancel|replies|streams))"
        for role, allowed in (
            ("metrics", lambda _, path: path == "/metrics"),
            ("client", lambda _, path: bool(re.match(calling, path))),
            (
                "viewer",
                lambda method, path: method == "GET" or path.endswith(("/verify", "/check", "/find", "/shares")),
            ),
        ):
            token = await issue(made, role, role)
            for path, method, _ in routes():
                filled = url + re.sub(r"{\w+}", "1a", path.replace("{agent}", "a/b"))
                async with made.session.request(method, filled, headers=bearer(token)) as answer:
                    assert (answer.status != 403) == (path == "/healthz" or allowed(method, path)), (role, method, path)

        def signed(keys=made.keys, cluster=CLUSTER, issued=0):
            return token_of(keys, new_grant(cluster, "alone", "operator", issued or now_ms(), DAY_MS))

        stranger = ClusterKeys.from_secret(bytes(range(32)))
        for token in (
            signed(stranger),
            signed(cluster="fork"),
            signed(issued=now_ms() - DAY_MS),
            "cc2.a.b",
            "cc2.\xe4",
        ):
            assert await send(made, token, f"{url}/v1/status") == WRONG_TOKEN

        # A token that was made while the cluster stood still is listed when it is used.
        assert (await world.refused("POST", "/v1/keys/alone/revoke"))[:2] == (404, "no-key")
        assert (await send(made, signed(), f"{url}/v1/status"))[0] == 200

        async def is_listed():
            return "alone" in {key_entry["name"] for key_entry in (await made.get("/v1/keys"))["keys"]}

        await until(is_listed)

        # The newer key of worker-* is the shorter one.
        for name, days, life in (("fresh", 1, 90), ("worker-*", 100, 365), ("worker-*", 80, 90)):
            key = token_of(made.keys, new_grant(CLUSTER, name, "participant", now_ms() - days * DAY_MS, life * DAY_MS))
            assert (await send(made, key, f"{url}/v1/hosts"))[0] == 200

        async def doctor_warns():
            checks = (await made.get("/v1/doctor"))["checks"]
            return [check["detail"] for check in checks if check["name"] == "keys" and not check["ok"]]

        (warning,) = await until(doctor_warns)
        assert warning.startswith("the key of worker-* expires on ")
        assert "fresh" not in warning

        first = await issue(made, "web", "client", kinds=["talker"], life_ms=DAY_MS)
        assert (await world.refused("POST", "/v1/keys", {"name": "web", "role": "operator"}))[:2] == (409, "key-taken")
        _, second = await world.call("POST", "/v1/keys/web/renew")
        assert second["kinds"] == ["talker"]
        assert second["ends_at_ms"] - second["issued_at_ms"] == DAY_MS
        assert (await send(made, first, f"{url}/v1/hosts"))[0] == 200
        _, third = await world.call("POST", "/v1/keys/web/renew", {"revoke_old": True})
        statuses = [
            (await send(made, access_token, f"{url}/v1/hosts"))[0]
            for access_token in (first, second["token"], third["token"])
        ]
        assert statuses == [401, 401, 200]
        assert third["token"] not in json.dumps(await entries(made)) + made.c1.text()


async def test_a_revoked_token_loses_its_streams_waits_and_connections_everywhere_and_permanently(
    tmp_path, monkeypatch
):
    async with shop(tmp_path, 3, deadline_ms=600_000) as world:
        made = world.made
        await world.join("p1", hosts=[Talker])
        leader = await made.leader()
        follower = next(coordinator for coordinator in made.coordinators if coordinator is not leader)
        web = await issue(made, "web", "client", follower, kinds=["talker"])
        watcher = await issue(made, "watcher", "viewer")
        worker = await issue(made, "worker", "participant")
        scraper = await issue(made, "scraper", "metrics")
        assert 'cleancut_participants{state="member"} 1' in (await send(made, scraper, f"{follower.url}/metrics"))[1]
        speak = {"type": "Speak", "body": {"gate": str(tmp_path / "gate")}, "token": "s", "call": True}
        assert (await send(made, web, f"{follower.url}{ANN}/messages", speak))[0] == 201
        urls = (leader.url, follower.url, await host_url(made, web))

        waits = [asyncio.create_task(send(made, web, f"{url}/v1/inputs/s?wait=5m")) for url in urls]
        streams = [await made.session.get(f"{url}/v1/streams/s", headers=bearer(web)) for url in urls]
        streams.append(await made.session.get(f"{follower.url}/v1/events", headers=bearer(watcher)))
        for stream in streams:
            assert await stream.content.readany()
        async with made.session.ws_connect(f"{leader.url}/v1/participant", headers=bearer(worker)) as socket:
            register = Register(cluster=CLUSTER, participant="other", boot_id="b", agents=(), address="memory:")
            await socket.send_bytes(encode_control(register))
            assert b"wrong-token" in await socket.receive_bytes()
        with monkeypatch.context() as patched:
            patched.setattr(ClusterKeys, "participant_token", lambda *_: worker)
            taken_over = await world.join("worker")
        for name in ("web", "watcher", "worker"):
            assert (await world.call("POST", f"/v1/keys/{name}/revoke", at=follower))[1]["state"] == "revoked"
        with pytest.raises(Refused, match="token"):
            await taken_over.run()
        with pytest.raises(Refused):
            await world.crash("worker")
        assert "another participant" in json.dumps(await entries(made, "who=worker", leader))
        assert set(await asyncio.gather(*waits)) == {WRONG_TOKEN}
        for stream in streams:
            with pytest.raises(aiohttp.ClientPayloadError):
                await stream.read()

        async def has_lost_it():
            rows = (await made.get("/v1/participants"))["participants"]
            return all(row["state"] != "member" for row in rows if row["id"] == "worker")

        await until(has_lost_it)
        # An order that has been passed on is there once, and so is one whose end its coordinator has not seen.
        async with ScriptedParticipant(made, "silent") as silent:
            silent.answers = False
            order = asyncio.create_task(made.call("POST", "/v1/epochs", {"wait": True}, at=leader))

            async def has_begun():
                return silent.orders and (await entries(made, "kind=order", follower))[0]["outcome"] == BEGUN

            await until(has_begun)
            await leader.end(signal.SIGKILL)
            with pytest.raises(aiohttp.ClientError):
                await order
        await made.leader(other_than=leader.name)
        assert await send(made, web, f"{follower.url}/v1/hosts") == WRONG_TOKEN
        cut_off, *others = await entries(made, "kind=order", follower)
        assert cut_off["what"] == "POST /v1/epochs"
        assert cut_off["server"] == leader.name
        assert cut_off["outcome"] == BEGUN
        assert [
            (other["role"], other["source"], other["server"], other["outcome"])
            for other in others
            if other["what"] == "POST /v1/keys/web/revoke"
        ] == [("operator", "127.0.0.1", follower.name, "done 200 state=revoked")]

        async def host_refuses():
            return await send(made, web, f"{urls[2]}/v1/hosts") == WRONG_TOKEN

        await until(host_refuses)


async def test_a_host_without_a_leader_asks_the_store_and_without_both_takes_no_named_token(tmp_path, monkeypatch):
    monkeypatch.setattr(revocations, "TRUSTED_NS", 10**9)
    async with shop(tmp_path, durability="turn") as world:
        made = world.made
        copy = tmp_path / "store" / CLUSTER / LEDGER_KEY
        await world.join("p1", hosts=[Talker], durability="turn")
        web = await issue(made, "web", "client")
        thief = await issue(made, "thief", "client")
        url = await host_url(made, web)
        older = copy.read_bytes()
        # The host gets no request from here on, so it asks no leader before that has gone.
        assert (await made.call("POST", "/v1/keys/thief/revoke", {}))[1]["in_store"]
        await made.c1.end(signal.SIGKILL)

        async def answers(token, wanted):
            status, found = await send(made, token, f"{url}/v1/hosts")
            return (status, found if status >= 400 else "") == wanted

        await until(lambda: answers(thief, WRONG_TOKEN))
        status, found = await send(made, web, f"{url}{ANN}/messages?wait=60s", say("hi", "t1") | {"call": True})
        assert status == 200
        assert found["reply"] == {"number": 1, "text": "hi"}

        copy.write_bytes(older.replace(b"thief", b"other"))
        await until(lambda: answers(web, (421, "not-here")), "a copy that was changed does not count")
        assert await answers(made.keys.token("operator"), (200, ""))
        copy.write_bytes(older)
        await until(lambda: answers(web, (200, "")))
        assert await answers(thief, WRONG_TOKEN)


@pytest.mark.thorough
async def test_a_revocation_that_the_store_has_not_taken_says_so(tmp_path):
    async with shop(tmp_path) as world:
        copy = tmp_path / "store" / CLUSTER / LEDGER_KEY
        await world.made.leader()
        await issue(world.made, "web", "client")
        copy.unlink()
        (copy / "in the way").mkdir(parents=True)
        status, document, _ = await world.made.call("POST", "/v1/keys/web/revoke", {})
        assert status == 200
        assert document["state"] == "revoked"
        assert document["in_store"] is False


async def test_the_audit_log_cannot_be_flooded_or_bypassed(tmp_path):
    async with shop(tmp_path) as world:
        made = world.made
        url = (await world.made.leader()).url
        ops, viewer, client = [await issue(made, name, name) for name in ("operator", "viewer", "client")]
        assert await send(made, viewer, f"{url}/v1/epochs", {}) == (403, "wrong-role")
        headers = {"Cleancut-Forwarded-By": "c2", "Cleancut-Audited": f"{now_ms()} b3k:00"}
        body = '{"reason":"\x9b31m <b>\u202e"}'.encode()
        async with made.session.post(f"{url}/v1/epochs", data=body, headers=headers, middlewares=(signer(ops, body),)):
            pass
        for number in range(3 * ROWS_PER_CALLER_MAX):
            assert await send(made, f"guess-{number}", f"{url}/v1/epochs/{number}") == WRONG_TOKEN
            assert (await send(made, client, f"{url}/v1/questions/{number}/answer", {"answer": 1}))[0] == 404

        strangers = await entries(made, "kind=stranger&limit=1000")
        assert len(strangers) <= 2 * (ROWS_PER_CALLER_MAX + 1)  # an hour may have ended meanwhile
        assert sum(stranger["count"] for stranger in strangers) == 3 * ROWS_PER_CALLER_MAX
        assert FURTHER in {stranger["what"] for stranger in strangers}
        assert "guess" not in json.dumps(strangers)
        orders = [entry for entry in await entries(made, "limit=4") if entry["kind"] == "order"]
        assert len(orders) == 4
        assert orders[0]["name"] == "operator"
        assert orders[0]["what"] == r'POST /v1/epochs {"reason":"\x9b31m <b>\u202e"}'
        assert orders[0]["outcome"].startswith("refused 409 no-members")
        assert [entry["what"] for entry in await entries(made, "who=viewer")] == ["POST /v1/epochs"]
        assert len(list((tmp_path / "store" / CLUSTER / "audit").glob("*/*-*"))) <= 4 + 2


@pytest.mark.parametrize("direct", [True, False])
async def test_a_bound_client_serves_a_chat_with_edits_and_approvals(tmp_path, direct):
    from tests.support.programs.chat_desk import Desk, last_event, visitor

    async with shop(tmp_path, durability="turn") as world:
        await world.join("p1", Buyer("x"), hosts=[Desk], durability="turn")
        token = await issue(world.made, "ann", "client", agent="chat-desk/ann:c")
        async with Client(coordinators=world.made.c1.url, token=token, direct=direct) as team:
            http = visitor(team)
            await last_event(http, "hello")
            (question,) = (await last_event(http, "ask", "r2"))["outcome"]["interrupts"]
            await last_event(http, resume=[{"interruptId": question["id"], "status": "resolved", "payload": True}])
            history = (await http.get("/c/messages")).json()
            assert [message.get("content") for message in history] == ["ask", None, "True", "Done."]
            with pytest.raises(Refused, match="only for"):
                await anext(team.follow("chat-desk/bob:c"))
            with pytest.raises(Refused, match="may not undo"):
                await team.undo("chat-desk/ann:c")

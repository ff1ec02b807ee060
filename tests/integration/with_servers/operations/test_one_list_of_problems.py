"""Expiring credentials and a failing store show in the status, the doctor and the metrics of real coordinators."""

import datetime
import re
import shutil

import aiohttp
import pytest

from cleancut import Agent, Participant
from coordinator.certificates import VALID_DAYS, make_certificates, renew_certificates
from coordinator.runtime.http.audit import now_ms
from protocol.tokens import DAY_MS, new_grant, token_of
from tests.integration.coordinators import CLUSTER, cluster
from tests.support.waiting import until


def session_with(token):
    return aiohttp.ClientSession(headers={"Authorization": f"Bearer {token}"})


async def metrics(made, at):
    async with session_with(made.keys.token("viewer")) as session, session.get(f"{at.url}/metrics") as response:
        return await response.text()


async def all_views_show(made, expected):
    async def agree():
        for at in made.coordinators:
            # Restarting a coordinator on a busy machine can cause several elections.
            for view in await problems_by_view(made, at):
                if view - {"elections"} != expected:
                    return False
        return True

    await until(agree, f"all views show {expected}")


async def problems_by_view(made, at):
    doctor = await made.get("/v1/doctor", at)
    _, status, _ = await made.call("GET", "/v1/status", at=at)
    return (
        {check["name"] for check in doctor["checks"] if not check["ok"]},
        {problem["name"] for problem in status.get("problems", ())},
        set(re.findall(r'^cleancut_problem\{name="(.+)"\} 1', await metrics(made, at), re.MULTILINE)),
    )


def with_nine_days_left(name, role):
    return new_grant(CLUSTER, name, role, now_ms() - 356 * DAY_MS, 365 * DAY_MS)


@pytest.mark.thorough
async def test_each_coordinator_announces_a_key_a_token_and_a_certificate(tmp_path):
    async with cluster(tmp_path, 3) as made:
        await all_views_show(made, set())
        await made.coordinator("c2").end()
        for path in (tmp_path / "tls").glob("c2.*"):
            path.unlink()
        issued = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=VALID_DAYS - 9)
        make_certificates(tmp_path / "tls", {"c2": ["127.0.0.1"]}, now=issued)
        await made.coordinator("c2").start()
        leader = await made.leader()
        for name, role in (("workers", "participant"), ("web", "client")):
            token = token_of(made.keys, with_nine_days_left(name, role))
            async with session_with(token) as session, session.get(f"{leader.url}/v1/hosts") as response:
                assert response.status == 200

        await all_views_show(made, {"keys", "tokens", "certificates"})
        for at in made.coordinators:
            gauges = dict(re.findall(r'_expiry_timestamp_seconds\{name="(.+)"\} (.+)', await metrics(made, at)))
            for name in ("workers", "web", "c2"):
                assert float(gauges[name]) == pytest.approx((now_ms() + 9 * DAY_MS) / 1000, abs=600)


async def test_a_renewed_token_stays_a_problem_until_the_old_ones_connection_closes(tmp_path):
    async with cluster(tmp_path) as made:
        leader = await made.leader()
        old = token_of(made.keys, with_nine_days_left("wall", "viewer"))
        async with session_with(old) as session, session.get(f"{leader.url}/v1/events"):
            await all_views_show(made, {"tokens"})
            status, _, _ = await made.call("POST", "/v1/keys", {"name": "wall", "role": "viewer"})
            assert status == 201
            (problem,) = (await made.get("/v1/status"))["problems"]
            assert problem["detail"].startswith("an older token of wall is still in use")
        # The coordinator notices the closed stream when it next sends an event.
        await made.call("POST", "/v1/keys", {"name": "other", "role": "viewer"})
        await all_views_show(made, set())


class Idle(Agent, kind="idle"):
    pass


async def test_a_workers_outdated_copy_of_the_authority_is_a_problem_until_it_restarts(tmp_path):
    issued = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=VALID_DAYS - 9)
    make_certificates(tmp_path / "copy", {"c1": []}, now=issued)
    async with cluster(tmp_path) as made:
        settings = {
            "id": "p1",
            "cluster": CLUSTER,
            "coordinators": [(await made.leader()).http],
            "store": made.store_url,
            "secret_file": str(made.secret_file),
            "ca_file": str(tmp_path / "copy/ca.pem"),
        }
        async with Participant(Idle("a"), **settings) as worker:
            renew_certificates(tmp_path / "copy")
            await all_views_show(made, {"worker-certificate"})
            expires_at = worker.statistics()["certificate_expires_at"]
            assert expires_at == pytest.approx((now_ms() + 9 * DAY_MS) / 1000, abs=600)
        async with Participant(Idle("a"), **settings):
            await all_views_show(made, set())


async def test_a_scrape_alone_finds_that_an_idle_clusters_store_refuses_writes(tmp_path):
    async with cluster(tmp_path) as made:
        probes = tmp_path / "store" / CLUSTER / "probes"
        shutil.rmtree(probes, ignore_errors=True)
        probes.write_text("in the way")

        async def is_reported():
            return 'cleancut_problem{name="store"} 1' in await metrics(made, made.coordinators[0])

        await until(is_reported)
        await all_views_show(made, {"store"})
        probes.unlink()
        await all_views_show(made, set())

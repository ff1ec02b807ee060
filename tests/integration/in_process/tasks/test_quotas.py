"""Bursts, budgets, several limits on a step, and cached tokens."""

from contextlib import suppress
from types import SimpleNamespace

import pytest

from cleancut import Limit, Participant, current, limited, report_usage
from cleancut.adapters.recording import answers
from coordinator.runtime.api.limits import current_limits
from protocol.control.permits import Quota, checked_quota
from tests.integration.in_process.tasks.limited_service import (
    Go,
    Service,
    TooManyRequests,
    change,
    kind_with,
    named,
    running,
    send,
)
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(120)


@pytest.mark.parametrize(
    ("stored", "typed"),
    [
        ("600/m", ["600/min", "600 per minute", " 600 / Min ", "600 RPM", "600 requests a minute", "600\xa0/\xa0m"]),
        ("200000/m", ["200k/m", "200,000/min", "200_000/m", "200K TPM", "0.2M tokens/minute"]),
        ("1500000/30d", ["1.5M/month", "1.5 million per month"]),
        ("100/10s", ["100 per 10 seconds", "100 every 10s"]),
        ("1/2s", ["0.5/s", "0.50 per second", "0.5 rps"]),
        ("5/2m", ["2.5/min"]),
        ("1/8h", ["0.125/h"]),
    ],
)
def test_rates_parse_as_people_type_them(stored, typed):
    assert {checked_quota(rate=text).rate for text in typed} == {stored}


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        *(
            ({"rate": text}, "rate must be")
            for text in ("200.000/m", "1,5k/m", "5/M", "5/ms", "5/0s", "1.500/s", "0.0/s")
        ),
        *(({"rate": "9/s", "burst": burst}, "burst must be") for burst in (1, 20, "0%", "150%", True)),
        ({"concurrency": 1, "burst": "5%"}, "share of rate="),
        ({"rate": "9/s", "overrides": {"a": {"rate": "1/s"}}}, "needs per="),
        ({"rate": "9/s", "per": "user", "overrides": {"a": {"rat": "1/s"}}}, "overrides must map"),
    ],
)
def test_an_ambiguous_figure_is_refused(settings, reason):
    with pytest.raises(ValueError, match=reason):
        Limit("model", **settings)


def test_a_long_period_without_a_burst_gets_one_warning(caplog):
    for _ in range(2):
        Limit("daily", rate="100/d", tokens="1M/d")
    Limit("budget", rate="100/d", burst="100%")
    assert caplog.text.count("evenly over its period") == 1


@pytest.mark.parametrize(("rate", "burst", "at_once"), [("20/d", "25%", 5), ("20/m", 0.5, 10), ("20/d", "100%", 20)])
async def test_a_burst_starts_at_once(rate, burst, at_once):
    service = Service(Limit("model", rate=rate, burst=burst))
    async with running(service.step, named("a", 22)) as cluster:
        await cluster.advance(1)
        assert len(service.names) == at_once


TENANT = Limit("tenant", tokens="1M/d", burst="100%")
PROVIDER = Limit("provider", tokens="1M/m")
SLOTS = Limit("slots", concurrency=5)


@pytest.mark.parametrize(
    ("outer", "inner"),
    [
        ([TENANT], []),
        ([TENANT], [SLOTS]),
        ([TENANT], [PROVIDER]),
        ([TENANT], [TENANT]),
        ([TENANT, PROVIDER], [PROVIDER]),
    ],
    ids=["no inner limit", "slots", "other tokens", "the same", "one of two"],
)
async def test_each_limit_counts_the_tokens_of_a_nested_step_once(outer, inner):
    async def request() -> None:
        report_usage(input_tokens=100, output_tokens=1900)

    @limited(*outer, tokens=200)
    async def ask_twice() -> None:
        for _ in range(2):
            await current().step(limited(*inner, tokens=200)(request) if inner else request, repeatable=True)

    async with running(lambda ctx, _: ctx.step(ask_twice, repeatable=True), ["ann"]) as cluster:
        await cluster.advance(5)
        used = tokens_by_limit(cluster)
    assert {used[limit.name] for limit in (*outer, *inner) if limit is not SLOTS} == {4000}


def tokens_by_limit(cluster):
    coordinator = cluster.coordinator
    api = SimpleNamespace(leads=True, driver=coordinator, ledger=coordinator.ledger, clock=cluster.clock)
    return {status.limit: status.use.tokens for status in current_limits(api)}


@pytest.mark.parametrize(("budget", "at_first", "in_all"), [(10_000, 1, 5), (1_000_000, 30, 30)])
async def test_parallel_first_requests_do_not_overshoot_a_budget(budget, at_first, in_all):
    started = []

    @limited(Limit("budget", tokens=f"{budget}/d", burst="100%"), tokens=100)
    async def request() -> None:
        started.append(None)
        await current().sleep(10)
        report_usage(input_tokens=100, output_tokens=1900)

    async with running(lambda ctx, _: ctx.step(request, repeatable=True), named("a", 30)) as cluster:
        await cluster.advance(5)
        assert len(started) == at_first
        await cluster.advance("5m")
        assert len(started) == in_all


async def test_budgets_differ_by_tenant_and_leave_the_ledger_after_their_period():
    service = Service(Limit("budget", rate="2/h", burst="100%", per="tenant", overrides={"b": {"rate": "3/h"}}))
    async with running(service.step, [*named("a", 4), *named("b", 4), *named("c", 4)]) as cluster:
        await change(cluster, "budget", tenant="c", override=Quota(rate="4/h"))
        await cluster.advance("59m")
        assert "".join(sorted(name[0] for name in cluster.done)) == "aabbbcccc"
        await cluster.advance("2m")
        assert len(cluster.done) == 12
        await cluster.advance("2h")
        assert not cluster.coordinator.ledger.state.limit_usage


@pytest.mark.parametrize("ending", ["abort", "leave"])
async def test_a_monthly_budget_survives_a_restart(tmp_path, ending):
    @limited(Limit("budget", tokens="1k/month", burst="100%", per="tenant"), tokens=300)
    async def request(name: str) -> None:
        report_usage(input_tokens=300)

    kind = kind_with(lambda ctx, name: ctx.step(request, name, repeatable=True))
    async with Participant(hosts=[kind], folder=tmp_path) as team:
        for name in ("a1", "a2"):
            await team.call(f"doer/{name}", Go(name), labels={"tenant": "a"})
        await getattr(team, ending)()
    async with Participant(hosts=[kind], folder=tmp_path) as team:
        await team.call("doer/a3", Go("a3"), labels={"tenant": "a"})
        for name in ("a4", "b1"):
            await team.ingest(f"doer/{name}", Go(name), token=name, labels={"tenant": name[0]})
        await until(lambda: "b1" in kind.done)
        (wait,) = (await team.task("a4").status()).limits
        assert wait.blocked_by == "tokens"


@pytest.mark.parametrize("name", ["budget", "spending"])  # before and after "model"
async def test_a_step_holds_no_limit_while_it_waits_for_another(name):
    service = Service([Limit("model", concurrency=1), Limit(name, rate="2/d", burst="100%", per="tenant")])
    async with running(service.step, [*named("a", 6), *named("b", 2)]) as cluster:
        await cluster.advance(5)
        assert sorted(cluster.done) == ["a0", "a1", "b0", "b1"]
        assert service.peak == 1
        await cluster.cancel("doer/a2")
        await change(cluster, name, override=Quota(rate="9/d"))
        await cluster.advance(5)
        assert cluster.done[4:] == ["a3", "a4", "a5"]


@pytest.mark.parametrize("figures", [({"concurrency": 1},) * 2, ({"rate": "60/m"}, {"rate": "47/m"})])
async def test_a_step_with_two_busy_limits_does_not_starve(figures):
    first = Limit("first", **figures[0])
    second = Limit("second", **figures[1])
    services = {"a": Service(first), "b": Service(second, seconds=1.37), "c": Service([first, second])}

    async def body(ctx, name):
        for _ in range(2 if name == "c" else 20):
            await services[name[0]].step(ctx, name)

    async with running(body, [*named("a", 3), *named("b", 3), "c"]) as cluster:
        await cluster.advance(25)
        assert cluster.done == ["c"]


@pytest.mark.parametrize(
    ("count_cached", "prompt", "done"), [(True, 20_000, 1), (False, 20_000, 6), (False, 90_000, 6)]
)
async def test_cached_tokens_count_only_if_the_limit_says_so(count_cached, prompt, done):
    @limited(Limit("model", tokens="30k/m", count_cached=count_cached), tokens=prompt)
    @limited(Limit("slots", concurrency=9))
    async def request(name: str) -> None:
        report_usage(input_tokens=prompt, cached_tokens=prompt - 100)

    async with running(lambda ctx, name: ctx.step(request, name), named("a", 6)) as cluster:
        await cluster.advance(5)
        assert len(cluster.done) == done


@pytest.mark.parametrize(
    "body",
    [
        b'{"usage": {"input_tokens": 2, "cache_read_input_tokens": 7}}',
        b'{"usage": {"prompt_tokens": 9, "prompt_tokens_details": {"cached_tokens": 7}}}',
        b'{"usage": {"input_tokens": 9, "input_tokens_details": {"cached_tokens": 7}}}',
        b'{"usageMetadata": {"promptTokenCount": 9, "cachedContentTokenCount": 7}}',
    ],
)
def test_cached_tokens_are_read_from_responses(body):
    reading = answers.read("application/json", body)
    assert reading.input_tokens == 9
    assert reading.cached_tokens == 7


async def test_a_failed_request_returns_its_estimate():
    @limited(Limit("model", tokens="1000/d", burst="100%"), tokens=900)
    async def request(name: str) -> None:
        raise ConnectionError

    async def body(ctx, name):
        with suppress(ConnectionError):
            await ctx.step(request, name, repeatable=True)

    async with running(body, "abc") as cluster:
        assert len(cluster.done) == 3


async def test_resuming_a_limit_ends_a_retry_after():
    errors = [TooManyRequests()]

    @limited(Limit("model", concurrency=5))
    async def request(name: str) -> None:
        if errors:
            raise errors.pop()

    async with running(lambda ctx, name: ctx.step(request, name, repeatable=True), "a") as cluster:
        await send(cluster, "b")
        assert not cluster.done
        await change(cluster, "model", paused=False)
        assert sorted(cluster.done) == ["a", "b"]

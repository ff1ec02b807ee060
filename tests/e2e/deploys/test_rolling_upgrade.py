"""This version replaces the last release one process at a time, and is rolled back in the same way."""

import json
import re
import statistics
import time
from collections import Counter
from contextlib import ExitStack

import pytest

from cleancut import BlockingClient, Refused
from protocol.version import OLDER_COORDINATOR, __version__
from tests.e2e.deploys.rolling_fleets import COORDINATORS, WORKERS, DatabaseFleet, RaftFleet, shut_down
from tests.e2e.deploys.two_releases import COMPATIBLE, TwoReleases
from tests.e2e.programs import rolling_shop
from tests.e2e.programs.rolling_shop import ACCOUNTS, Credit, Parcel, Show, claim, read_lines
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(1200)

NEW = __version__
CLAIMS = [f"claim-{number}" for number in range(6)]


@pytest.fixture
def old_version():
    return next(iter(COMPATIBLE))


@pytest.fixture
def site(old_version, tmp_path):
    with ExitStack() as cleanup:
        yield TwoReleases(COMPATIBLE[old_version], tmp_path, cleanup)


@pytest.fixture(params=[DatabaseFleet, RaftFleet], ids=["database", "raft-mqtt"])
def fleet(request, site):
    fleet = request.param(site)
    fleet.start_all(site.old)
    return fleet


class Load:
    """One client of each release, which both keep calling every account."""

    def __init__(self, site, fleet):
        self._folder = site.folder
        self._callers = {
            name: site.start(code, name, rolling_shop.__file__, "call", json.dumps(fleet.settings))
            for name, code in (("old-caller", site.old), ("new-caller", site.new))
        }
        self.wait_for_progress()

    def calls(self):
        for name, process in self._callers.items():
            assert not process.poll(), (self._folder / f"{name}.log").read_text()
        return read_lines(self._folder / "calls")

    def wait_for_progress(self):
        """Wait until both clients have made a new call to every account. Return the releases that have answered."""
        since = time.time()

        def answered_by():
            calls = [call for call in self.calls() if call["started"] > since]
            pairs = {(call["client"], call["account"]) for call in calls}
            return len(pairs) == 2 * ACCOUNTS and {call["host"] for call in calls}

        return block_until(answered_by, seconds=150)

    def finish(self):
        (self._folder / "stop").touch()
        for process in self._callers.values():
            process.wait(150)
        return self.calls()


def roll_out(fleet, load, code, killed=()):
    for name in fleet.names:
        if name in killed:
            fleet.crash(name, code)
        else:
            fleet.replace(name, code)
        load.wait_for_progress()


def charges(site):
    return Counter(line["order"] for line in read_lines(site.folder / "bank"))


def check_books(site, client, calls):
    """Compare the callers' records with the bank and with the accounts."""
    of_claims = [f"{name}/{purpose}" for name in CLAIMS for purpose in ("deposit", "postage", "refund")]
    assert charges(site) == Counter(call["order"] for call in calls) + Counter(of_claims)
    client.wait_quiet()
    for number in range(ACCOUNTS):
        account = client.call(f"account/{number}", Show())
        assert account["orders"] == {call["order"]: 1 for call in calls if call["account"] == number}
        assert account["credits"] == sum(call["payee"] == number for call in calls)


def verify_all_epochs(site, fleet):
    listed = fleet.command(site.new, "epoch list --limit=1000")
    assert not listed["more"]
    committed = [epoch["epoch"] for epoch in listed["epochs"] if epoch["state"] == "committed"]
    assert len(committed) > 2 * len(fleet.names)
    commands = [["epoch", "verify", str(number), "--offline", fleet.option] for number in committed]
    for code in (site.old, site.new):
        site.run(code, rolling_shop.__file__, "verify", json.dumps(commands))


@pytest.mark.thorough(but=["database-0.7.0"])
@pytest.mark.parametrize("old_version", COMPATIBLE)
def test_an_upgrade_and_its_rollback_fail_no_call_and_keep_the_books(site, fleet, old_version):
    """The middle worker and coordinator are killed instead of stopped, so each release recovers the other's log.

    Each workflow begins a wait under one release and ends it under the other. Coordinators are replaced first in both
    directions, so the leaders of each release meet the workers of the other.
    """
    fleet.command(site.old, "policy set --keep-all")
    load = Load(site, fleet)
    client = site.cleanup.enter_context(BlockingClient(**fleet.settings))
    runs = [client.start(claim, name) for name in CLAIMS]
    block_until(lambda: all(f"{name}/deposit" in charges(site) for name in CLAIMS))

    roll_out(fleet, load, site.new, killed=("c2", "w2"))
    assert load.wait_for_progress() == {NEW}
    for name in CLAIMS:
        client.ingest(f"claim/{name}", Parcel())
    block_until(lambda: len(client.questions()) == len(CLAIMS))
    questions = client.questions()

    roll_out(fleet, load, site.old, killed=("c2", "w2"))
    assert load.wait_for_progress() == {old_version}
    for question in questions:
        client.answer(question.token, True)
    for run in runs:
        assert run.result(timeout=60) == [old_version, NEW, old_version]

    check_books(site, client, load.finish())
    assert fleet.command(site.old, "status")["incarnation"] == 1
    verify_all_epochs(site, fleet)


@pytest.mark.thorough
def test_graceful_rollouts_repeat_no_charge(site, fleet):
    """With ``pytest -s``, this prints the longest call of each rollout. The figures are not asserted."""
    load = Load(site, fleet)
    longest = {"deploy": [], "upgrade": [], "rollback": []}
    for _ in range(3):
        for name, code in (("deploy", site.old), ("upgrade", site.new), ("rollback", site.old)):
            earlier = len(load.calls())
            roll_out(fleet, load, code)
            longest[name].append(max(call["ended"] - call["started"] for call in load.calls()[earlier:]))
    calls = load.finish()
    assert charges(site) == Counter(call["order"] for call in calls)
    for name, seconds in longest.items():
        print(f"{name}: {statistics.median(seconds):.1f} s ({min(seconds):.1f} to {max(seconds):.1f})")


def refusal(fleet, words):
    ended = fleet.try_command(fleet.site.new, words)
    assert ended.returncode, ended.stdout
    return " ".join(ended.stderr.split())


@pytest.mark.thorough
@pytest.mark.parametrize("old_version", ["0.6.0"])
def test_new_options_are_refused_until_no_old_process_is_left(site):
    """The options meet an old leader first, then new coordinators with old workers, and finally only new processes."""
    fleet = RaftFleet(site)
    fleet.start_all(site.old)
    client = site.cleanup.enter_context(BlockingClient(**fleet.settings))
    client.call("account/0", Credit(), timeout=120)
    need_new_workers = ("epoch trigger --full", "policy set --full-every=7d")
    need_a_new_leader = ("task retry --kind=claim --confirm --yes", "agent list --kind=account --where=credits=1")

    for words in need_new_workers + need_a_new_leader:
        assert OLDER_COORDINATOR in refusal(fleet, words)
    with pytest.raises(Refused, match=re.escape(OLDER_COORDINATOR)):
        list(client.agents("account"))
    with pytest.raises(Refused, match=re.escape(OLDER_COORDINATOR)):
        client.retry_tasks(kind="claim", confirm=True)

    for name in COORDINATORS:
        fleet.replace(name, site.new)
    client.wait_quiet()
    for words in need_new_workers:
        assert "runs a version of Cleancut without full epochs" in refusal(fleet, words)
    for words in need_a_new_leader:
        fleet.command(site.new, words)
    assert [found.name for found in client.agents("account", where={"credits": 1})] == ["0"]

    for name in WORKERS:
        fleet.replace(name, site.new)
    client.wait_quiet()
    for words in need_new_workers:
        fleet.command(site.new, words)

    # A schedule of full epochs ends the rollback. An old coordinator must stop instead of skipping that entry.
    shut_down(fleet.running["c1"])
    late = site.start(site.old, "late", "-m", "coordinator.cli", "coordinator", "--config=shop/c1.toml")
    assert late.wait(90) != 0
    site.wait_for_log("late", "holds an entry of a newer build; this one stops before it")
    fleet.start("c1", site.new)

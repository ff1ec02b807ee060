"""Under load, this version replaces the last release in one planned stop, and then itself one process at a time."""

import json
import statistics
import time
from collections import Counter
from contextlib import ExitStack

import pytest

from cleancut import BlockingClient
from tests.e2e.deploys.rolling_fleets import WORKERS, DatabaseFleet, RaftFleet
from tests.e2e.deploys.two_releases import LAST_RELEASE, TOO_NEW, TwoReleases
from tests.e2e.programs import rolling_shop
from tests.e2e.programs.rolling_shop import ACCOUNTS, Parcel, Show, claim, read_lines
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(1200)

OLD = "format 7"
NEW = rolling_shop.RELEASE
CLAIMS = [f"claim-{number}" for number in range(6)]


@pytest.fixture
def site(tmp_path):
    with ExitStack() as cleanup:
        yield TwoReleases(LAST_RELEASE, tmp_path, cleanup)


@pytest.fixture(params=[DatabaseFleet, RaftFleet], ids=["database", "raft-mqtt"])
def fleet(request, site):
    return request.param(site)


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


def roll_out(fleet, load, killed=()):
    for name in fleet.names:
        if name in killed:
            fleet.crash(name, fleet.site.new)
        else:
            fleet.replace(name, fleet.site.new)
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
    site.run(site.new, rolling_shop.__file__, "verify", json.dumps(commands))


@pytest.mark.thorough(but=["database"])
def test_an_upgrade_and_a_rollout_fail_no_call_and_keep_the_books(site, fleet):
    """The middle worker and coordinator are killed instead of stopped, so this version recovers the release's logs.

    Each workflow begins a wait under the last release, and ends it under this version.
    """
    fleet.start_all(site.old)
    fleet.command(site.old, "policy set --keep-all")
    load = Load(site, fleet)
    client = site.cleanup.enter_context(BlockingClient(**fleet.settings))
    runs = [client.start(claim, name) for name in CLAIMS]
    block_until(lambda: all(f"{name}/deposit" in charges(site) for name in CLAIMS))

    fleet.stop_all(killed=("c2", "w2"))
    fleet.start_all(site.new)
    assert load.wait_for_progress() == {NEW}
    for name in CLAIMS:
        client.ingest(f"claim/{name}", Parcel())
    block_until(lambda: len(client.questions()) == len(CLAIMS))
    questions = client.questions()

    roll_out(fleet, load, killed=("c2", "w2"))
    for question in questions:
        client.answer(question.token, True)
    for run in runs:
        assert run.result(timeout=60) == [OLD, NEW, NEW]

    check_books(site, client, load.finish())
    assert fleet.command(site.new, "status")["incarnation"] == 1
    verify_all_epochs(site, fleet)

    # No process of the last release starts on this data: neither a worker nor a coordinator.
    fleet.stop_all()
    for name in fleet.names[:: len(WORKERS)]:
        fleet.start(name, site.old, ready=TOO_NEW)
        assert fleet.running[name].wait(60) != 0


@pytest.mark.thorough
def test_graceful_rollouts_repeat_no_charge(site, fleet):
    """With ``pytest -s``, this prints the longest call of a rollout. The figures are not asserted."""
    fleet.start_all(site.new)
    load = Load(site, fleet)
    longest = []
    for _ in range(3):
        earlier = len(load.calls())
        roll_out(fleet, load)
        longest.append(max(call["ended"] - call["started"] for call in load.calls()[earlier:]))
    calls = load.finish()
    assert charges(site) == Counter(call["order"] for call in calls)
    print(f"deploy: {statistics.median(longest):.1f} s ({min(longest):.1f} to {max(longest):.1f})")

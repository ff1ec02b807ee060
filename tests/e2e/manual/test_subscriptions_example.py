"""`examples/subscriptions`, and the guide that quotes it."""

import re
import subprocess
import sys
from textwrap import indent

from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT

EXAMPLE = ROOT / "examples/subscriptions"


def test_the_demo_bills_each_customer_as_the_guide_says(tmp_path):
    output = subprocess.check_output([sys.executable, EXAMPLE / "demo.py"], cwd=tmp_path, env=ENVIRONMENT, text=True)

    def charges(name):
        return re.findall(rf"bank: (\d+) from subscription/{name}: (\w+)", output)

    assert charges("ann") == [("900", "paid"), ("2900", "paid")]
    assert charges("bob") == [("900", "declined"), ("900", "paid"), ("1100", "paid"), ("1100", "paid")]
    assert charges("cy") == [("900", "declined")] * 3
    assert re.findall(r"past due: (.*)", output) == ["{'bob': 900, 'cy': 900}", "{}"]
    assert "bob is refused: your subscription is past due" in output


STALE_RENEWAL = """
import asyncio
from billing import Cancel, Renew, Subscribe, Subscription, app
from cleancut.testing import Cluster

async def main():
    async with Cluster(hosts=app) as cluster:
        await cluster.client.call("subscription/ann", Subscribe("basic"))
        found = await anext(cluster.client.agents(Subscription, fields=["renews_at"]))
        await cluster.advance("1d")
        for message in (Cancel(), Subscribe("pro"), Renew(found.fields["renews_at"])):
            await cluster.client.call("subscription/ann", message)

asyncio.run(main())
"""


def test_a_renewal_of_an_earlier_subscription_charges_nothing():
    output = subprocess.check_output([sys.executable, "-c", STALE_RENEWAL], cwd=EXAMPLE, env=ENVIRONMENT, text=True)
    assert re.findall(r"bank: (\d+)", output) == ["900", "2900"]


LABELLED_RENEWALS = """
import asyncio
from billing import Subscribe, app
from cleancut.testing import Cluster

async def main():
    async with Cluster(hosts=app) as cluster:
        await cluster.client.call("subscription/ann", Subscribe("basic"), labels={"shop": "north"})
        await cluster.advance("61d")
        print(len([task async for task in cluster.client.tasks(labels={"shop": "north"}, state="done")]))

asyncio.run(main())
"""


def test_the_signup_and_two_renewals_are_listed_under_the_label_of_the_signup():
    output = subprocess.check_output([sys.executable, "-c", LABELLED_RENEWALS], cwd=EXAMPLE, env=ENVIRONMENT, text=True)
    assert output.splitlines()[-1] == "3"


def test_the_guide_quotes_the_example():
    source = "".join(path.read_text("utf-8") for path in EXAMPLE.glob("*.py"))
    blocks = re.findall(r"```py\n(.*?)```", (ROOT / "docs/subscriptions.md").read_text("utf-8"), re.DOTALL)
    assert blocks
    for block in blocks:
        assert (indent(block, "    ") if block.startswith("@handler") else block) in source


SIGNUP_AT_A_PRICE = """
import asyncio, os, sys
import billing
from cleancut import Participant, Rejected

folder, price = sys.argv[1:]
billing.PRICES["basic"] = int(price)

async def charge(customer, cents, *, token):
    print(cents, token, flush=True)
    if price == "900":
        os._exit(0)
    return True

async def main():
    billing.charge = charge
    async with Participant(hosts=billing.app, folder=folder) as participant:
        await participant.call("subscription/ann", billing.Subscribe("basic"), token="signup", timeout=30)
        try:
            await participant.call("subscription/bob", billing.Subscribe("gold"), timeout=30)
        except Rejected as rejection:
            print(rejection)

asyncio.run(main())
"""


def test_a_signup_that_is_being_charged_keeps_its_price_through_a_deploy(tmp_path):
    """The first process dies in the bank's request, and the second has a higher price."""

    def run(price):
        command = [sys.executable, "-c", SIGNUP_AT_A_PRICE, tmp_path, price]
        return subprocess.check_output(command, cwd=EXAMPLE, env=ENVIRONMENT, text=True).splitlines()

    (request,) = run("900")
    assert run("1100") == [request, "there is no plan gold"]

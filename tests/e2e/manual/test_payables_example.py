"""`examples/payables` on real processes."""

import asyncio
import importlib
import shutil
import subprocess
import sys
from contextlib import ExitStack

import aiohttp
import pytest

from cleancut import Client
from participant.runtime.execution.transactions.registry import TABLES
from tests.support.clusters.cli_cluster import COMMAND, ENVIRONMENT, ROOT
from tests.support.servers.databases import postgresql_server
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(300)

EXAMPLE = ROOT / "examples/payables"


def output_of(command, folder, **variables):
    done = subprocess.run(command, cwd=folder, env=ENVIRONMENT | variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return sorted(done.stdout.splitlines())


def test_the_demo_settles_each_invoice_and_a_second_run_repeats_nothing(tmp_path):
    results = ["north-again: duplicate", "north: paid, refused, over the limit", "south: expired, unreadable"]
    demo = [sys.executable, EXAMPLE / "demo.py"]
    assert output_of(demo, tmp_path) == [
        "bank: 500 cents to acme for north-1",
        *(f"mail: please approve: {name}" for name in ("north-1", "north-2", "south-1")),
        "mail: reminder: south-1",
        "mail: report of 2027-01-31: north over the limit 250000, north paid 500, north refused 700, south expired 900",
        *results,
    ]
    assert output_of(demo, tmp_path) == results


def test_the_service_stays_short():
    assert len((EXAMPLE / "service.py").read_text().splitlines()) <= 116


class Deployment:
    """An editable copy of the example on PostgreSQL."""

    def __init__(self, folder, url, cleanup):
        shutil.copytree(EXAMPLE, folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("bank", "data"))
        self.folder = folder
        self.url = url
        self.variables = {"CLEANCUT_DATABASE": url, "BOOKS_URL": url.replace(":", "+psycopg:", 1), "PORT": "0"}
        self._cleanup = cleanup

    def start(self):
        with (self.folder / "output").open("a") as output:
            command = [sys.executable, "server.py"]
            process = subprocess.Popen(command, cwd=self.folder, env=ENVIRONMENT | self.variables, stdout=output)
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)
        return process

    def printed(self, prefix):
        return [line for line in (self.folder / "output").read_text().splitlines() if line.startswith(prefix)]

    def edit(self, old, new):
        path = self.folder / "service.py"
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new))


@pytest.fixture
def deployment(tmp_path):
    with postgresql_server() as server, ExitStack() as cleanup:
        yield Deployment(tmp_path, f"postgresql://postgres@127.0.0.1:{server.port}/postgres", cleanup)


@pytest.fixture
def service(deployment, monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLE)
    monkeypatch.setenv("BOOKS_URL", deployment.variables["BOOKS_URL"])
    module = importlib.import_module("service")
    yield module
    module.engine.dispose()
    TABLES.clear()
    del sys.modules["service"], sys.modules["providers"]


@pytest.mark.thorough
async def test_each_invoice_is_paid_once_through_a_deploy_and_a_kill(deployment, service):
    names = [f"north-{number}" for number in range(1, 10)]

    async def all_have(status, names):
        return all([(await team.workflow(service.settle, name).status()).status == status for name in names])

    async def approve(names):
        await asyncio.gather(*(team.ingest(f"settle/{name}", service.Decision(True), token=name) for name in names))

    worker = deployment.start()
    async with Client(database=deployment.url) as team, aiohttp.ClientSession() as bank:
        scans = [f"acme invoice {number}: 100 cents" for number in range(len(names))]
        run = await team.start(service.batch, "north", scans, labels={"tenant": "north"})
        await until(lambda: len(deployment.printed("mail: please")) == len(names))
        await approve(names[:3])
        await until(lambda: all_have("waiting for the bank", names[:3]))

        worker.terminate()
        assert await asyncio.to_thread(worker.wait) == 0
        check = [*COMMAND, "check", "--app", "service:hosts"]
        payment = "await ctx.step(transfer"
        audit = 'await ctx.step(send_mail, f"audit {ctx.name}", idempotent=True, key="audit")'
        deployment.edit(payment, f"{audit}\n    {payment}")
        with pytest.raises(AssertionError, match="problem: settle/north-"):
            output_of(check, deployment.folder, **deployment.variables)
        deployment.edit(audit, f'if ctx.patched("audit"): {audit}')
        deployment.edit("please approve", "kindly approve")
        output_of(check, deployment.folder, **deployment.variables)
        worker = deployment.start()
        await approve(names[3:7])
        await until(lambda: len(deployment.printed("bank:")) > 3)
        worker.kill()
        deployment.start()
        await approve(names[7:])
        await until(lambda: all_have("waiting for the bank", names))

        webhook = deployment.printed("http:")[-1]
        for name in 2 * names:
            assert (await bank.post(webhook, json={"event": name, "reference": name, "paid": True})).status == 204
        for malformed in ({"event": "e"}, {"event": "e", "reference": "a/b", "paid": True}):
            assert (await bank.post(webhook, json=malformed)).status == 400
        assert await run.result(timeout=60) == ["paid"] * len(names)

    assert sorted(file.read_text() for file in deployment.folder.glob("bank/*")) == names
    assert {line.split()[-1] for line in deployment.printed("mail: audit")} == set(names[3:])
    assert deployment.printed("mail: kindly") == []
    assert service.totals() == "north paid 900"

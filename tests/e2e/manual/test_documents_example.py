"""`examples/documents` under ``cleancut dev``: an operator clicks through its batches in a browser."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack

import pytest
from aiohttp import web

from examples.documents.fake_model import CONCURRENCY, REQUESTS_A_MINUTE, TOKENS_A_MINUTE, FakeModel
from tests.support.clusters.cli_cluster import COMMAND, ENVIRONMENT, ROOT
from tests.support.waiting import block_until, until

pytestmark = pytest.mark.timeout(400)

EXAMPLE = ROOT / "examples/documents"
DOCUMENTS = 30


class ControlledModel(FakeModel):
    """The test decides when documents are answered, and when the outage ends."""

    def __init__(self):
        super().__init__()
        self.holds = True
        self.has_outage = True
        self.documents = []

    async def answer(self, prompt):
        if prompt.startswith("Summarize"):
            self.documents.append(prompt)
            await until(lambda: not self.holds, seconds=300)
        return await super().answer(prompt)

    def is_down_for(self, prompt):
        return self.has_outage and "unlucky" in prompt


@pytest.fixture
def model():
    model = ControlledModel()
    runner = web.AppRunner(model.app())
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    asyncio.run_coroutine_threadsafe(runner.setup(), loop).result()
    asyncio.run_coroutine_threadsafe(web.TCPSite(runner, "127.0.0.1", 0).start(), loop).result()
    model.url = f"http://127.0.0.1:{runner.addresses[0][1]}/v1"
    yield model
    model.holds = False
    asyncio.run_coroutine_threadsafe(runner.cleanup(), loop).result()
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


@pytest.fixture
def start(model, tmp_path):
    """Starts a command of the example's README, and returns its standard output."""
    variables = {"OPENAI_BASE_URL": model.url, "OPENAI_API_KEY": "fake", "PYTHONPATH": str(EXAMPLE), "no_proxy": "*"}
    with ExitStack() as cleanup:

        def start(*command):
            process = subprocess.Popen(
                command, cwd=tmp_path, env=ENVIRONMENT | variables, stdout=subprocess.PIPE, text=True, process_group=0
            )
            cleanup.enter_context(process)
            cleanup.callback(os.killpg, process.pid, signal.SIGKILL)
            return process.stdout

        yield start


def test_batches_are_paused_cancelled_retried_and_approved_within_the_quota(open_tab, model, start, tmp_path):
    def published():
        return sorted(file.read_text() for file in tmp_path.glob("published/*"))

    link = start(*COMMAND, "dev", "service:agents", "--dir=data", "--port=0", "--no-open").readline().strip()
    north = start(sys.executable, EXAMPLE / "submit.py", "north", "1", str(DOCUMENTS))
    with open_tab(link) as tab:
        tab.shows("operator")
        block_until(lambda: len(model.documents) == CONCURRENCY)
        south = start(sys.executable, EXAMPLE / "submit.py", "south", "1", "5")
        tab.follow("Limits", tab.page)
        tab.shows("all slots are in use")
        tab.expect(tab.item("model", "south")).to_be_visible()

        tab.follow("Tasks", tab.page)
        tab.follow("Submit to batch/south")
        tab.press("Cancel task")
        tab.confirm("Cancel task")
        tab.shows("5 cancelled", tab.card("Progress"))

        tab.follow("Tasks", tab.page)
        tab.follow("Submit to batch/north")
        tab.press("Pause")
        tab.shows("The task is paused")
        model.holds = False
        assert north.readline() == south.readline() == "chat: In short: Are you busy?\n"
        assert "cancelled: 1 messages handled" in south.read()
        block_until(lambda: model.statuses.total() >= CONCURRENCY + 2)
        assert len(model.documents) == CONCURRENCY
        assert published() == []

        tab.press("Resume")
        tab.shows(f"document: {DOCUMENTS - 2} of {DOCUMENTS} done")
        tab.shows("the model is overloaded", tab.card("Progress"))
        model.has_outage = False
        tab.press("Retry failed")
        tab.confirm("Retry failed")
        tab.shows(f"document: {DOCUMENTS - 1} of {DOCUMENTS} done")
        assert not any("confidential" in summary for summary in published())
        tab.press("Yes")
        tab.confirm("Send the answer")
        tab.shows(f"document: {DOCUMENTS} of {DOCUMENTS} done")

    tokens = sum(len(prompt) // 4 + 20 for prompt in set(model.documents))
    assert f"done: {DOCUMENTS + 1} messages handled, 0 failed, {tokens} tokens" in north.read()
    assert published() == sorted({prompt.replace("Summarize", "In short") for prompt in model.documents})
    assert model.statuses == {200: DOCUMENTS + 2, 503: 1}


def test_the_fake_model_enforces_each_part_of_its_quota():
    busy = FakeModel()
    busy.running = CONCURRENCY
    assert not busy.admit(1)
    assert sum(map(FakeModel().admit, [1] * 2 * REQUESTS_A_MINUTE)) == REQUESTS_A_MINUTE
    assert list(map(FakeModel().admit, [TOKENS_A_MINUTE, 1])) == [True, False]


def test_the_service_stays_short():
    assert len((EXAMPLE / "service.py").read_text().splitlines()) <= 75

"""The chat endpoints with the real npm clients. Each test plays one scene for every adapter and client at once."""

import json
import os
import secrets
import signal
import subprocess
import urllib.request
from pathlib import Path

import pytest

from tests.frameworks.rig import Rig, follow_plan
from tests.support.prerequisites import leave_out, program
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(400)

FRONTENDS = Path(__file__).parents[1] / "frontends"
PROGRAMS = "tests.frameworks.programs.chat_programs"
PIXEL = "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNk+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg=="


class Site:
    def __init__(self, rig, node):
        self.rig = rig
        self.node = node
        self.word = "First"
        rig.model.script = self.script
        self.start_worker()
        file = rig.folder / "url"
        self.web = rig.start(f"{PROGRAMS}:web", str(file))
        self.url = block_until(lambda: file.exists() and file.read_text(), "the web server", 200)

    def script(self, call):
        planned = follow_plan(call)
        if isinstance(planned, str):
            return f"{self.word} of {sum(role == 'user' for role, _ in call.messages)}."
        return ["Wait.", *planned] if isinstance(planned, list) else planned

    def start_worker(self):
        self.worker = self.rig.start(f"{PROGRAMS}:worker")

    def hold_last_answers(self):
        self.rig.hold(lambda label: label.endswith("#1"))

    def release(self):
        self.rig.hold(None)
        self.rig.model.release()
        self.rig.world.release()


class Pages:
    """In texts, ID stands for each page's own chat id."""

    def __init__(self, site, *, ai6=True):
        self.site = site
        self.urls = {}
        pairs = [(kind, client) for kind in ("langgraph", "pydantic", "openai") for client in ("ag-ui", "ai7")]
        for kind, client in [*pairs, ("pydantic", "ai6")] if ai6 else pairs:
            page = f"{kind}-{client}-{secrets.token_hex(3)}"
            self.urls[page] = f"{site.url}/{kind}/{'ag_ui' if client == 'ag-ui' else 'ai_sdk'}/"
            self._send(page, "open", client, self.urls[page])

    def _send(self, page, *command):
        print(json.dumps([page, *command]).replace("ID", page), file=self.site.node.stdin, flush=True)
        return json.loads(self.site.node.stdout.readline().replace(page, "ID"))

    def do(self, *command):
        for page in self.urls:
            self._send(page, *command)

    def stop(self):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        for page, url in self.urls.items():
            opener.open(
                urllib.request.Request(f"{url}{page}/stop", b"{}", {"Content-Type": "application/json"})
            ).close()

    def show(self, *lines, busy=False, asking=False, error=None):
        """A line that ends with * is a prefix."""
        for page in self.urls:
            self._shows(page, (list(lines), busy, asking, error))

    def _shows(self, page, wanted):
        def look():
            state = self._send(page, "look")
            lines = [line.strip() for line in state["lines"]]
            for index, pattern in enumerate(wanted[0][: len(lines)]):
                if pattern.endswith("*") and lines[index].startswith(pattern[:-1]):
                    lines[index] = pattern
            return lines, state["busy"], bool(state["questions"]) and not state["busy"], state["error"]

        try:
            block_until(lambda: (seen := look()) == wanted or not seen[1], page)
        finally:
            assert look() == wanted, page

    def effects(self, label):
        return {self.site.rig.tool_calls()[label.replace("ID", page)] for page in self.urls}


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    command = [program("node"), FRONTENDS / "pages.mjs"]
    if not (FRONTENDS / "node_modules").is_dir():
        leave_out("the npm clients are not installed. Run: make frontends")
    with (
        Rig(tmp_path_factory.mktemp("frontends")) as rig,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as node,
    ):
        try:
            yield Site(rig, node)
        finally:
            node.kill()


@pytest.fixture
def site(running):
    running.word = "First"
    yield running
    running.release()
    print(running.worker.output[-3000:], running.web.output[-3000:])


WEATHER = ("DO weather(ID)", "Wait.", "weather(ID)=did weather ID")
ASKED = ("DO pay(ID)", "Wait.", "pay(ID)=?")
PAID = ("DO pay(ID)", "Wait.", "pay(ID)=did pay ID")


def test_parallel_results_reach_their_calls_and_the_history_has_the_same(site):
    pages = Pages(site)
    site.rig.hold("weather slow")
    pages.do("say", "DO weather(slow) weather(ID)")
    block_until(lambda: len(site.rig.held) == len(pages.urls) and pages.effects("weather ID") == {1}, "the calls")
    site.release()
    lines = ("DO*", "Wait.", "weather(slow)=did weather slow", WEATHER[2], "First of 1.")
    pages.show(*lines)
    for way in ("loadHistory", "reload"):
        pages.do(way)
        pages.show(*lines)


def test_a_reload_joins_the_running_reply_and_a_stop_keeps_its_words(site):
    pages = Pages(site)
    site.hold_last_answers()
    pages.do("say", WEATHER[0])
    pages.show(*WEATHER, "First", busy=True)
    pages.do("reload")
    pages.show(*WEATHER, "First", busy=True)
    pages.stop()
    pages.show(*WEATHER, "First")
    pages.do("say", "more")
    pages.show(*WEATHER, "First", "more", "First of 2.")
    assert pages.effects("weather ID") == {1}


def test_regenerate_and_edit_repeat_no_approved_payment(site):
    pages = Pages(site)
    for action, word in (
        (("say", ASKED[0]), "First"),
        (("regenerate",), "Second"),
        (("editFirst", "DO pay(ID)!"), "Third"),
    ):
        site.word = word
        pages.do(*action)
        pages.show("DO pay*", *ASKED[1:], asking=True)
        pages.do("answer", True)
        pages.show("DO pay*", *PAID[1:], f"{word} of 1.")
        assert pages.effects("pay ID") == {1}


def test_a_declined_call_is_not_made_and_a_question_takes_a_value(site):
    pages = Pages(site)
    pages.do("say", "DO pay(ID) pay(ID) | size(shoe)")
    pages.show("DO*", "Wait.", "pay(ID)=?", "pay(ID)=?", asking=True)
    pages.do("answer", False)
    declined = ("DO*", "Wait.", "pay(ID)=*", "pay(ID)=*", "Wait.")
    pages.show(*declined, "size(shoe)=?", asking=True)
    pages.do("answer", 42)
    pages.show(*declined, "size(shoe)=42", "First of 1.")
    assert pages.effects("pay ID") == {0}

    pages.urls = {page: url for page, url in pages.urls.items() if "ai_sdk" in url}  # AG-UI has no such state
    for action in ("look", "loadHistory", "reload"):
        pages.do(action)
        pages.show("DO*", "Wait.", "pay(ID)=denied", "pay(ID)=denied", "Wait.", "size(shoe)=42", "First of 1.")


@pytest.mark.thorough
def test_a_new_message_withdraws_an_open_approval(site):
    pages = Pages(site)
    pages.do("say", ASKED[0])
    pages.show(*ASKED, asking=True)
    pages.do("say", "never mind")
    pages.show(*ASKED[:2], "pay(ID)=*", "never mind", "First of 2.")
    assert pages.effects("pay ID") == {0}


def test_files_and_settings_arrive_and_a_reloaded_page_regenerates_with_its_file(site):
    pages = Pages(site)
    pages.do("say", "look", {"image": PIXEL, "settings": {"tone": "ID"}})
    pages.show("[file]", "look", "First of 1.")
    assert pages.effects("settings ID") == {1}
    pages.do("reload")
    pages.show("[file]", "look", "First of 1.")
    site.word = "Second"
    pages.do("regenerate")
    pages.show("[file]", "look", "Second of 1.")
    assert sum(PIXEL in json.dumps(call.body) for call in site.rig.model.calls) == 2 * len(pages.urls)


def test_a_failure_reveals_nothing_and_an_edit_drops_the_later_messages(site):
    pages = Pages(site)
    pages.do("say", "FAIL 400")
    pages.show("FAIL 400", error="This message could not be answered.")
    pages.do("editFirst", "one")
    pages.show("one", "First of 1.")
    pages.do("say", "two")
    pages.show("one", "First of 1.", "two", "First of 2.")
    pages.do("reload")
    pages.show("one", "First of 1.", "two", "First of 2.")
    pages.do("editFirst", "three")
    pages.show("three", "First of 1.")


def test_a_kill_in_the_stream_and_at_an_approval(site):
    streaming = Pages(site, ai6=False)  # version 6 cannot discard text
    asked = Pages(site)
    site.hold_last_answers()
    streaming.do("say", WEATHER[0])
    asked.do("say", ASKED[0])
    streaming.show(*WEATHER, "First", busy=True)
    asked.show(*ASKED, asking=True)

    site.rig.kill(site.worker)
    site.word = "Second"
    site.start_worker()
    asked.do("answer", True)
    streaming.show(*WEATHER, "Second", busy=True)
    asked.show(*PAID, "Second", busy=True)
    block_until(lambda: len(site.rig.held) == len(asked.urls) + len(streaming.urls))
    site.release()
    streaming.show(*WEATHER, "Second of 1.")
    asked.show(*PAID, "Second of 1.")
    assert streaming.effects("weather ID") == asked.effects("pay ID") == {1}


def test_a_page_that_reloads_during_a_deploy_gets_its_approval_back(site):
    pages = Pages(site)
    pages.do("say", ASKED[0])
    pages.show(*ASKED, asking=True)
    os.kill(site.worker.pid, signal.SIGTERM)
    site.worker.result()
    site.start_worker()
    pages.do("reload")
    pages.show(*ASKED, asking=True)
    pages.do("answer", True)
    pages.show(*PAID, "First of 1.")
    assert pages.effects("pay ID") == {1}

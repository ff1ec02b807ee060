"""`examples/chat` in a browser, with four web workers.

The model holds an answer after its first word where a test needs that.
"""

import json
import os
import re
import runpy
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from cleancut.adapters import NOT_MADE
from cleancut.testing import StandInModel
from tests.e2e.web_ui.chromium import PATIENCE_MS
from tests.support.manual.doc_pages import ROOT
from tests.support.waiting import block_until

pytestmark = pytest.mark.timeout(300)

EXAMPLE = ROOT / "examples/chat"
ESTABLISHED = "01"


class Site:
    """The two commands of the example's README."""

    def __init__(self, folder, cleanup):
        self.folder = folder
        self.cleanup = cleanup
        self.script = runpy.run_path(str(EXAMPLE / "stand_in.py"))["script"]
        self.model = cleanup.enter_context(StandInModel())
        # On a busy machine uvicorn would take a worker that is slow to start for dead.
        options = ("--workers", "4", "--port", "0", "--timeout-worker-healthcheck", "300")
        self.web = self.start("web", "-m", "uvicorn", "web:app", *options)
        self.start_agents()
        block_until(lambda: self.log("web").count("startup complete") == 4, "four workers", 200)
        self.port = int(re.search(r"http://127\.0\.0\.1:(\d+)", self.log("web"))[1])

    def start(self, name, *arguments, **variables):
        ours = {key: text for key, text in os.environ.items() if not key.startswith(("CHAT_", "OPENAI_"))}
        ours |= {"CLEANCUT_DIR": str(self.folder / "data"), "no_proxy": "127.0.0.1", **variables}
        with (self.folder / f"{name}.log").open("a") as log:
            command = (sys.executable, *arguments)
            process = subprocess.Popen(command, cwd=EXAMPLE, env=ours, stdout=log, stderr=log, process_group=0)
        self.cleanup.callback(self.kill, process)
        return process

    def start_agents(self):
        self.agents = self.start("agents", "agents.py", CHAT_MODEL="scripted", **self.model.environment)

    def kill(self, process):
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def release(self, *, broken=False):
        block_until(lambda: self.model.calls[-1].state == "held")
        self.model.release(broken=broken)

    def log(self, name):
        return (self.folder / f"{name}.log").read_text()

    def mails(self, text):
        return sum(json.loads(file.read_text())["text"] == text for file in self.folder.glob("data/mail-*.json"))

    def connected_workers(self):
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
        sockets = {f"socket:[{r[9]}]" for r in rows if r[1].endswith(f":{self.port:04X}") and r[3] == ESTABLISHED}
        found = set()
        for worker in re.findall(r"Started server process \[(\d+)\]", self.log("web")):
            for file in Path(f"/proc/{worker}/fd").glob("*"):
                with suppress(FileNotFoundError):
                    if str(file.readlink()) in sockets:
                        found.add(int(worker))
        return found


class Tab:
    def __init__(self, page, expect):
        self.page = page
        self.expect = expect

    def say(self, text):
        self.is_idle()
        self.page.fill("#text", text)
        self.page.press("#text", "Enter")

    def press(self, name):
        self.page.get_by_role("button", name=name).click()

    def shows(self, *lines):
        self.expect(self.page.locator("#log p")).to_have_text(list(lines), timeout=PATIENCE_MS)

    def has_draft(self, text):
        self.expect(self.page.locator("#draft")).to_have_text(text, timeout=PATIENCE_MS)
        assert self.page.is_visible("#draft")

    def is_idle(self):
        self.page.wait_for_selector("#send")

    def question(self):
        return self.page.wait_for_selector(".question").get_attribute("id")


@pytest.fixture(scope="module")
def running(browser, tmp_path_factory):
    with ExitStack() as cleanup:
        yield Site(tmp_path_factory.mktemp("chat"), cleanup)


@pytest.fixture
def site(running):
    """Its model repeats what it is told, and holds an answer to anything that begins with "slowly"."""
    model = running.model
    if running.agents.poll() is not None:
        running.start_agents()
    model.calls.clear()
    model.script = lambda call: said.partition("\n\nI am")[0] if isinstance(said := running.script(call), str) else said
    model.hold = lambda call: call.said.startswith("slowly")
    yield running
    model.release()
    print(running.log("agents")[-3000:], running.log("web")[-3000:])


@pytest.fixture
def open_tab(browser, site):
    from playwright.sync_api import expect

    errors = []

    def opened(url=f"http://127.0.0.1:{site.port}/"):
        page = context.new_page()
        page.on("pageerror", lambda error: errors.append(error))  # noqa: PLW0108 - it cannot wrap a built-in method
        page.goto(url)
        return Tab(page, expect)

    with browser.new_context() as context:
        context.set_default_timeout(PATIENCE_MS)
        yield opened
    assert errors == []


@pytest.mark.thorough
def test_an_answer_streams_across_a_reload_and_a_stop_keeps_the_partial_text(site, open_tab):
    tab = open_tab()
    tab.say("slowly")
    tab.has_draft("You")
    tab.page.reload()
    other = open_tab(tab.page.url)
    for browser_tab in (tab, other):
        browser_tab.has_draft("You")
        browser_tab.shows("slowly")
    site.release()
    for browser_tab in (tab, other):
        browser_tab.shows("slowly", "You said: slowly")

    tab.say("slowly again")
    tab.has_draft("You")
    tab.press("Stop")
    tab.shows("slowly", "You said: slowly", "slowly again", "You", "Stopped.")
    block_until(lambda: [call.state for call in site.model.calls] == ["answered", "cut"])


@pytest.mark.thorough
def test_markup_is_escaped_and_a_refused_prompt_does_not_lock_the_user_out(site, open_tab):
    tab = open_tab()
    text = "<img src=x onerror=alert(1)> </p><b>Zoë</b> 🎂 \"'\\\nline"
    tab.say("please refuse")
    refused = ("please refuse", "This message could not be answered.")
    tab.shows(*refused)

    tab.say(text)
    # An open page keeps its own history. A reload shows that the refused message was not saved.
    tab.shows("please refuse", text, f"You said: {text}")
    assert tab.page.locator("main img, main b").count() == 0
    tab.expect(tab.page.locator("#send")).to_be_visible()
    tab.page.reload()
    tab.shows(text, f"You said: {text}")
    assert tab.page.locator("main img, main b").count() == 0
    assert [call.said for call in site.model.calls] == ["please refuse", text]


@pytest.mark.thorough
def test_an_answer_that_breaks_off_is_replaced(site, open_tab):
    tab = open_tab()
    tab.say("slowly")
    tab.has_draft("You")
    site.model.script = lambda call: "Another answer"
    site.release(broken=True)
    tab.has_draft("Another")
    site.release()
    tab.shows("slowly", "Another answer")


@pytest.mark.thorough
def test_a_declined_or_stopped_approval_sends_nothing_and_another_chat_cannot_give_it(site, open_tab):
    tab = open_tab()
    stranger = open_tab()
    tab.say("mail 1")
    token = tab.question()
    stranger.say("hello")
    stranger.shows("hello", "You said: hello")
    url, chat = stranger.page.url.split("#")
    resume = [{"interruptId": token, "status": "resolved", "payload": True}]
    request = {"threadId": chat, "runId": "1", "messages": [], "resume": resume}
    answered = stranger.page.request.post(f"{url}chat/", data=request)
    assert answered.ok
    tab.press("Decline")
    first = (
        "mail 1",
        "I will write to Ann.",
        "The tool call was denied.",
        "I have heard back. The tool call was denied.",
    )
    tab.shows(*first)

    tab.say("mail 2")
    tab.question()
    tab.press("Stop")
    tab.say("thanks")
    tab.shows(*first, "mail 2", "I will write to Ann.", NOT_MADE, "thanks", "You said: thanks")
    assert tab.page.locator(".question").count() == site.mails("mail 1") == site.mails("mail 2") == 0
    # Servers refuse a history in which a tool call has no result.
    assert [role for role, _ in site.model.calls[-1].messages] == [
        "user",
        "assistant",
        "tool",
        "assistant",
        "user",
        "assistant",
        "tool",
        "user",
    ]


@pytest.mark.thorough
def test_killing_a_web_worker_does_not_interrupt_the_turn(site, open_tab):
    tab = open_tab()
    tab.say("slowly")
    tab.has_draft("You")
    with tab.page.expect_response(re.compile("/chat/")):
        for worker in site.connected_workers():
            os.kill(worker, signal.SIGKILL)
    tab.has_draft("You")
    site.release()
    tab.shows("slowly", "You said: slowly")
    assert len(site.model.calls) == 1


def test_an_answer_and_an_approval_continue_after_a_kill_of_the_agents(site, open_tab):
    asked = open_tab()
    tab = open_tab()
    asked.say("mail 3")
    token = asked.question()
    tab.say("slowly")
    tab.has_draft("You")

    site.kill(site.agents)
    site.model.script = lambda call: "Another answer"
    site.start_agents()
    tab.has_draft("Another")
    site.release()
    tab.shows("slowly", "Another answer")

    asked.page.reload()
    assert asked.question() == token
    asked.press("Allow")
    asked.shows("mail 3", "I will write to Ann.", "The mail is sent.", "Another answer")
    assert site.mails("mail 3") == 1
    assert [call.said for call in site.model.calls] == ["mail 3", "slowly", "slowly", "mail 3"]

    site.model.script = site.script
    asked.press("Regenerate")
    asked.press("Allow")
    asked.shows("mail 3", "I will write to Ann.", "The mail is sent.", "I have heard back. The mail is sent.")
    assert site.mails("mail 3") == 1


@pytest.mark.thorough
def test_the_fake_model_answers_a_message_sent_while_the_agents_were_down(site, open_tab):
    first = open_tab()
    first.say("hello")
    first.shows("hello", "You said: hello")  # by now the agents' process handles SIGTERM
    site.agents.terminate()
    assert site.agents.wait() == 0
    tab = open_tab()
    tab.say("a mail")
    tab.page.reload()
    tab.shows("a mail")
    agents = site.start("agents", "agents.py")
    tab.question()
    tab.shows("a mail", "I will write to Ann.")
    assert [call.said for call in site.model.calls] == ["hello"]
    site.kill(agents)


def test_a_chat_belongs_to_the_browser_with_its_cookie(site, open_tab):
    tab = open_tab()
    tab.say("hello")
    tab.shows("hello", "You said: hello")
    history = tab.page.url.replace("#", "chat/") + "/messages"
    assert len(tab.page.request.get(history).json()) == 2
    tab.page.context.clear_cookies()
    assert tab.page.request.get(history).status == 403
    tab.page.reload()
    assert tab.page.request.get(history).json() == []


def test_the_back_end_is_as_short_as_its_readme_says():
    assert sum(len((EXAMPLE / name).read_text().splitlines()) for name in ("agents.py", "web.py")) < 70

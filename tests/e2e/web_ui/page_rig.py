"""Opens the web UI in a browser tab, and runs the processes behind it."""

import http.client
import json
import subprocess
from contextlib import closing, contextmanager
from urllib.parse import urlsplit

import pytest

from tests.e2e.web_ui.chromium import PATIENCE_MS
from tests.support.clusters.cli_cluster import COMMAND, ENVIRONMENT, ROOT
from tests.support.waiting import block_until

MARKUP = '<img src=x onerror="window.hit=1"><script>window.hit=1</script>'


def request(url, path, body=None, method=None, **headers):
    with closing(http.client.HTTPConnection(urlsplit(url).netloc, timeout=90)) as connection:
        data = None if body is None else json.dumps(body)
        connection.request(method or ("GET" if body is None else "POST"), path, data, headers)
        response = connection.getresponse()
        return response.status, json.load(response)


@contextmanager
def process(*command):
    with subprocess.Popen(command, cwd=ROOT, env=ENVIRONMENT, stdout=subprocess.PIPE, text=True) as child:
        try:
            yield child
        finally:
            child.kill()


class Ui:
    """`cleancut ui`, and a key of it with which the test asks, too."""

    def __init__(self, cleanup, folder, *options):
        self.folder = folder
        options = (*options, *([f"--dir={folder}"] if folder else []))
        self.child = cleanup.enter_context(process(*COMMAND, "ui", "--port=0", "--no-open", *options))
        self.url, code = self.link().split("/#login=")
        self.key = request(self.url, "/ui/login", {"code": code})[1]["key"]

    def link(self):
        return self.child.stdout.readline().strip()

    def ask(self, path, body=None, method=None):
        return request(self.url, path, body, method, Authorization=f"Bearer {self.key}")

    def api(self, path, body=None, method=None):
        status, document = self.ask(f"/v1/{path}", body, method)
        assert status == 200, document
        return document

    def give(self, agent, kind, token, *, wait=False, **body):
        self.api(f"agents/{agent}/messages", {"type": kind, "body": body, "token": token, "call": True})
        if wait:
            block_until(lambda: self.api(f"inputs/{token}?wait=5s")["state"] == "answered", token)

    def place(self, number, *items, wait=True, **more):
        self.give(f"order/{number}", "Place", f"o-{number}", wait=wait, **{"customer": "Ann", "items": items, **more})

    def field(self, agent, name):
        return self.api(f"agents/{agent}/state")["fields"][name]

    def epoch(self):
        return self.api("epochs", {"wait": True})["epoch"]


class Tab:
    def __init__(self, page):
        from playwright.sync_api import expect

        expect.set_options(timeout=PATIENCE_MS)
        self.page = page
        self.expect = expect

    def open(self, address):
        self.page.goto(f"{self.page.url.partition('#')[0]}#/{address}")

    def card(self, title):
        return self.page.get_by_role("region", name=title, exact=True)

    def item(self, title, text):
        return self.card(title).locator("article, tr").filter(has_text=text)

    def press(self, name, within=None):
        (within or self.page).get_by_role("button", name=name, exact=True).click()

    def confirm(self, name):
        self.press(name, self.page.locator("dialog"))

    def follow(self, name, within=None):
        (within or self.page.locator("main")).get_by_role("link", name=name).first.click()

    def shows(self, text, within=None):
        self.expect(within or self.page.locator("body")).to_contain_text(text)

    def lacks(self, found):
        self.expect(found).to_have_count(0)


@pytest.fixture(scope="module")
def open_tab(browser):
    """Opens tabs of browsers that share nothing.

    They fail on a script's error, a breach of the policy, or a foreign request.
    """

    @contextmanager
    def opened(url):
        faults = []
        own = urlsplit(url).netloc
        with browser.new_context() as context:
            context.set_default_timeout(PATIENCE_MS)
            page = context.new_page()
            page.on("pageerror", lambda error: faults.append(error.stack))
            page.on("console", lambda line: line.text.startswith("Failed to load") or faults.append(line.text))
            page.on("request", lambda sent: urlsplit(sent.url).netloc == own or faults.append(sent.url))
            page.goto(url)
            tab = Tab(page)
            tab.faults = faults
            yield tab
        assert faults == []

    return opened


@pytest.fixture(scope="module")
def operator(open_tab, shop):
    with open_tab(shop.link()) as tab:
        tab.shows("operator")
        yield tab


@pytest.fixture
def tab(operator):
    operator.open("")
    operator.page.reload()
    yield operator
    found = list(operator.faults)
    operator.faults[:] = []
    assert found == []

"""A large epoch is verified in a child process.

The coordinator may still refuse before it sends a report with findings.
"""

import asyncio
import secrets

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from coordinator.runtime.api.decoding import Job, answer_by_child
from protocol.storage import ensure_format, open_store


@pytest.mark.parametrize(("removed", "agent", "status"), [(False, "", 200), (True, "", 409), (True, "desk/a", 404)])
async def test_findings_are_sent_unless_the_epoch_was_removed_meanwhile(tmp_path, removed, agent, status):
    """The manifest that a child process should verify is missing.

    That is damage if the epoch is still kept, but not if retention removed it during the request.
    """
    secret = tmp_path / "secret"
    secret.write_text(secrets.token_hex(32))
    secret.chmod(0o600)
    (tmp_path / "store").mkdir()
    url = (tmp_path / "store").as_uri()
    ensure_format(open_store(url, "shop", writable=True), "shop", mint=lambda: "ab" * 16)
    job = Job(store=url, cluster="shop", secret_file=str(secret), epoch=3, manifest="b3:" + "0" * 64, agent=agent)

    def require_kept():
        if removed:
            raise web.HTTPConflict

    handler_ended = asyncio.Event()

    async def verify(request):
        try:
            return await answer_by_child(request, job, require_kept)
        finally:
            handler_ended.set()

    app = web.Application()
    app.router.add_post("/", verify)
    async with TestClient(TestServer(app)) as client:
        response = await client.post("/")
        # The response is complete before the child exits. Closing the loop before that would leak its pipes.
        await handler_ended.wait()
        assert response.status == status, await response.text()
        if status == 200:
            assert [finding["kind"] for finding in (await response.json())["findings"]] == ["missing"]

"""Which refused requests reach the log."""

from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from coordinator.runtime import logs
from coordinator.runtime.http import command_log
from coordinator.runtime.http.access import INPUT, ROLE_KEY


async def test_retries_during_an_outage_do_not_crowd_out_other_refusals(monkeypatch, caplog):
    monkeypatch.setattr(command_log, "allowed_roles", lambda _: INPUT)
    monkeypatch.setattr(logs.refusals, "filters", [logs.Throttle(3)])
    recorder = command_log.CommandLog("worker", lambda _: None)
    request = make_mocked_request("POST", "/v1/agents/shop%2Fann/messages")
    request[ROLE_KEY] = "operator"
    for status in [503, 504] * 10 + [400]:
        await recorder._record(request, web.Response(status=status))
    *retries, last = caplog.messages
    assert len(retries) <= 2, "one for each minute that the test touches"
    assert "400" in last

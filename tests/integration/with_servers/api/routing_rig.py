"""Sends requests to the host of an agent."""

from cleancut import Client
from tests.support.waiting import until

ANN = "/v1/agents/talker/ann"


def say(text, token=""):
    return {"type": "Say", "body": {"text": text}, "token": token}


async def send(made, url, body=None, *, role="operator", headers=None, **options):
    """The status, and the document or the code of the error."""
    headers = ({"Authorization": f"Bearer {made.keys.token(role)}"} if role else {}) | (headers or {})
    async with made.session.request("POST" if body else "GET", url, json=body, headers=headers, **options) as answer:
        found = await answer.json() if answer.content_type == "application/json" else await answer.text()
        return answer.status, found["error"]["code"] if answer.status >= 400 else found


async def url_of(made, agent):
    return (await made.get(f"/v1/hosts?agent={agent}"))["hosts"][0]["url"]


def client(made, **options):
    return Client(coordinators=[made.c1.http], token=made.keys.token("operator"), **options)


async def until_direct(team, host, agent, message):
    """Call until a reply comes straight from this host."""

    async def direct():
        before = host.statistics()["direct_replies"]
        await team.call(agent, message)
        return host.statistics()["direct_replies"] > before

    await until(direct)

"""Issues access tokens, and sends requests with them."""

WRONG_AGENT = (403, "wrong-agent")


def bearer(token):
    return {"Authorization": f"Bearer {token}"}


async def send(made, token, url, body=None, *, method=None, headers=None):
    """The status, and the document or the code of the error."""
    method = method or ("GET" if body is None else "POST")
    async with made.session.request(method, url, json=body, headers=bearer(token) | (headers or {})) as answer:
        found = await answer.json() if answer.content_type == "application/json" else await answer.text()
        return answer.status, found["error"]["code"] if answer.status >= 400 else found


async def issue(made, name, role, at=None, **more):
    status, document, _ = await made.call("POST", "/v1/keys", {"name": name, "role": role, **more}, at=at)
    assert status == 201, document
    return document["token"]

"""The web server: uvicorn web:app --workers 4. A worker keeps nothing, so any of them can take any request."""

import os
from collections.abc import AsyncIterable
from pathlib import Path
from typing import Annotated
from uuid import UUID

from fastapi import Body, FastAPI
from fastapi.responses import FileResponse, PlainTextResponse

from cleancut import CallFailed, CallTimeout, Client, History, Say, SnapshotError

app, team = FastAPI(), Client(folder=os.environ.get("CLEANCUT_DIR", "data"))
for trouble in (SnapshotError, CallTimeout):  # the agents are away, for instance; the page tries again
    app.add_exception_handler(trouble, lambda *_: PlainTextResponse("The agents do not answer.", 503))
app.add_route("/", lambda _: FileResponse(Path(__file__).with_name("index.html")))


@app.get("/chats/{chat}")
async def read(chat: UUID) -> dict:
    exchanges = await team.call(f"chat/{chat}", History(), answer=list[dict], timeout=5)
    questions = await team.questions(f"chat/{chat}")
    return {"exchanges": exchanges, "questions": [{"token": each.token, **each.question} for each in questions]}


@app.post("/chats/{chat}/messages/{token}")
async def say(
    chat: UUID, token: UUID, text: Annotated[str, Body(embed=True, max_length=10_000)]
) -> AsyncIterable[dict]:
    try:  # the same token again only listens to its turn
        async for item in team.stream(f"chat/{chat}", Say(text), token=token.hex):
            yield {"word": item} if isinstance(item, str) else {}
        yield {"end": True}
    except CallFailed:  # an error's own words may name the server's folders; the agents' log has them
        yield {"end": True, "error": "This message could not be answered."}


@app.post("/chats/{chat}/messages/{token}/stop")
async def stop(chat: UUID, token: UUID) -> None:
    await team.cancel(f"chat/{chat}", token.hex)


@app.post("/chats/{chat}/answers/{token}")
async def answer(chat: UUID, token: str, *, allow: Annotated[bool, Body(embed=True)]) -> None:
    if any(each.token == token for each in await team.questions(f"chat/{chat}")):  # only this chat's questions
        await team.answer(token, allow)

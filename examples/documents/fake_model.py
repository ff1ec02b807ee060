"""A chat completions server that enforces a provider's quota: python fake_model.py. GET / shows its counts."""

import argparse
import asyncio
import time
from collections import Counter

from aiohttp import web

CONCURRENCY = 20
REQUESTS_A_MINUTE = 600
TOKENS_A_MINUTE = 200_000
OUTAGE_SECONDS = 5
"""A prompt with the word "unlucky" fails for this long after its first request."""


class FakeModel:
    def __init__(self) -> None:
        self.statuses: Counter[int] = Counter()
        self.running = 0
        self.accepted: list[tuple[float, int]] = []  # the time and tokens of each request of the last minute
        self.outages: dict[str, float] = {}

    def app(self) -> web.Application:
        app = web.Application()
        app.add_routes([web.post("/v1/chat/completions", self.complete), web.get("/", self.show_counts)])
        return app

    async def show_counts(self, _: web.Request) -> web.Response:
        return web.json_response(self.statuses)

    async def complete(self, request: web.Request) -> web.Response:
        response = await self.answer((await request.json())["messages"][-1]["content"])
        self.statuses[response.status] += 1
        return response

    async def answer(self, prompt: str) -> web.Response:
        usage = {"prompt_tokens": len(prompt) // 4, "completion_tokens": 20}
        if not self.admit(sum(usage.values())):
            return web.json_response({"error": {"message": "over quota"}}, status=429, headers={"Retry-After": "1"})
        if self.is_down_for(prompt):
            return web.json_response({"error": {"message": "the model is overloaded"}}, status=503)
        self.running += 1
        try:
            await self.think()
        finally:
            self.running -= 1
        message = {"role": "assistant", "content": f"In short: {prompt.removeprefix('Summarize: ')[:60]}"}
        return web.json_response({"choices": [{"message": message, "finish_reason": "stop"}], "usage": usage})

    def admit(self, tokens: int) -> bool:
        now = time.monotonic()
        self.accepted = [(at, used) for at, used in self.accepted if at > now - 60]
        total = tokens + sum(used for _, used in self.accepted)
        if self.running >= CONCURRENCY or len(self.accepted) >= REQUESTS_A_MINUTE or total > TOKENS_A_MINUTE:
            return False
        self.accepted.append((now, tokens))
        return True

    def is_down_for(self, prompt: str) -> bool:
        now = time.monotonic()
        return "unlucky" in prompt and now < self.outages.setdefault(prompt, now + OUTAGE_SECONDS)

    async def think(self) -> None:
        await asyncio.sleep(0.5)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=8100)
    port = parser.parse_args().port
    started = f"the fake model listens on port {port}"
    web.run_app(FakeModel().app(), host="127.0.0.1", port=port, print=lambda _: print(started, flush=True))

"""Fixtures and helpers for tests that run LangGraph in their own process."""

import asyncio
import importlib

import pytest

from cleancut.testing import Cluster
from tests.support.waiting import until


@pytest.fixture
def lg():
    return importlib.import_module("tests.frameworks.programs.langgraph_programs")


@pytest.fixture
async def llm(lg, rig):
    import httpx2

    async with httpx2.AsyncClient() as client:
        with httpx2.Client() as blocking:
            yield lg.ChatOpenAI(model="m", max_retries=0, http_async_client=client, http_client=blocking)


async def answer(host, question, value):
    asked = await until(
        lambda: [open_question for open_question in host.questions() if open_question.question == question],
        f"{question}",
    )
    await host.answer(asked[0].token, value)
    await until(lambda: asked[0].token not in [open_question.token for open_question in host.questions()])


class Gate:
    """The first caller waits for ever, so that a test can crash there."""

    reached = False

    async def __call__(self):
        if not self.reached:
            self.reached = True
            await asyncio.Event().wait()


async def crashing(kind, message, gate, folder, *then):
    """The reply, after a crash at the gate, and the replies to further messages."""
    async with Cluster([], hosts=[kind], local=folder) as cluster:
        before = await cluster.epoch()
        lost = asyncio.create_task(cluster.call("desk/ann", message, token="1"))
        await until(lambda: gate.reached)
        lost.cancel()
        await cluster.crash("p1")
        await cluster.restore(before)
        return [
            await cluster.call("desk/ann", message, token="1"),
            *[await cluster.call("desk/ann", text) for text in then],
        ]

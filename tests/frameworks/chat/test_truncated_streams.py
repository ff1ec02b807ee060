"""A model's stream that ends early is an error with aiohttp and urllib3, as it is with httpx."""

import asyncio
import gzip
import zlib
from compression import zstd

import aiohttp
import pytest
import requests
from aiohttp import test_utils, web

from cleancut.adapters.recording.streams import complete_streams

PART = b'data: {"candidates": [{"content": {}}]}\n\n'
END = b'data: {"candidates": [{"finishReason": "STOP"}]}\n\n'


async def read(url, body, how):
    if how == "urllib3":
        return (await asyncio.to_thread(requests.post, url, data=body, proxies={"http": ""}, timeout=60)).content
    async with aiohttp.ClientSession() as session, session.post(url, data=body, auto_decompress=how != "raw") as answer:
        content = answer.content
        if how == "raw":
            received = b"".join([chunk async for chunk in content.iter_any()])
            return zlib.decompress(received, zlib.MAX_WBITS | 32) if "content-encoding" in answer.headers else received
        if how == "readline":
            return b"".join([await content.readline() for _ in range(5)])
        chunks = {"lines": content, "iter_any": content.iter_any(), "iter_chunked": content.iter_chunked(9)}[how]
        return b"".join([chunk async for chunk in chunks])


@pytest.mark.usefixtures("replaced_functions")
@pytest.mark.parametrize("how", ["urllib3", "readline", "lines", "iter_any", "iter_chunked", "raw"])
@pytest.mark.parametrize("coding", ["identity", "gzip", "deflate"])
async def test_a_stream_without_its_last_event_fails_only_in_a_model_request(how, coding):
    async def echo(request):
        response = web.Response(body=await request.read(), content_type="text/event-stream")
        response.enable_compression(web.ContentCoding(coding))
        return response

    async with test_utils.RawTestServer(echo) as server:
        url = str(server.make_url("/"))
        with complete_streams(raise_ignored_errors=True):
            assert await read(url, PART + END, how) == PART + END
            with pytest.raises(
                (aiohttp.ClientError, requests.RequestException), match="before the answer was complete"
            ):
                await read(url, PART, how)
        assert await read(url, PART, how) == PART


@pytest.mark.usefixtures("replaced_functions")
@pytest.mark.parametrize(("coding", "compress"), [("zstd", zstd.compress), ("gzip", gzip.compress)])
async def test_a_stream_that_its_client_decompresses_is_checked_in_all_its_frames(coding, compress):
    async def echo(request):
        headers = {"content-encoding": request.query["coding"]}
        return web.Response(body=await request.read(), content_type="text/event-stream", headers=headers)

    async def read_raw(body, coding=coding):
        response = await session.post(server.make_url("/"), params={"coding": coding}, data=body)
        assert b"".join([chunk async for chunk in response.content.iter_any()]) == body

    async with test_utils.RawTestServer(echo) as server, aiohttp.ClientSession(auto_decompress=False) as session:
        with complete_streams(raise_ignored_errors=True):
            await read_raw(compress(100 * PART) + compress(END))
            await read_raw(bytes(reversed(PART)), "unknown")
            with pytest.raises(aiohttp.ClientError, match="before the answer was complete"):
                await read_raw(compress(100 * PART))

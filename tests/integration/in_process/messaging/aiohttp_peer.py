"""An aiohttp server for the other end of a WebSocket."""

from aiohttp import web


async def theirs(stack, handler, tls=None):
    """The URL of an aiohttp server."""
    runner = web.ServerRunner(web.Server(handler))
    await runner.setup()
    stack.push_async_callback(runner.cleanup)
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
    return f"{'https' if tls else 'http'}://127.0.0.1:{runner.addresses[0][1]}"

"""The shop's web server: python web.py. It reaches the agents of `cleancut dev` through a client."""

import os

import msgspec
from agents import Order
from aiohttp import web

from cleancut import Client, Refused

team = Client(folder=os.environ.get("CLEANCUT_DIR", ".cleancut/dev"))
routes = web.RouteTableDef()


@routes.post("/orders")
async def place_order(request: web.Request) -> web.Response:
    try:
        order = msgspec.json.decode(await request.read(), type=Order)
        # The token makes a repeated request harmless, and names the order's task.
        await team.ingest("desk/main", order, token=order.id)
    except (msgspec.DecodeError, Refused) as error:
        return web.json_response({"error": str(error)}, status=400)
    return web.json_response({"id": order.id}, status=202)


@routes.get("/orders/{id}")
async def show_order(request: web.Request) -> web.Response:
    try:
        status = await team.task(request.match_info["id"]).status()
    except Refused as error:
        return web.json_response({"error": str(error)}, status=404 if error.code == "no-task" else 503)
    return web.json_response({"state": status.state})


if __name__ == "__main__":
    app = web.Application()
    app.add_routes(routes)
    web.run_app(app, host="127.0.0.1", port=int(os.environ.get("PORT", "8080")))

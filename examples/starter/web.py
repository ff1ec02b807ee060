"""The shop's web server: python web.py. It keeps no state, and reaches the agents through a client."""

import os

import msgspec
from agents import Desk, Order, fulfil
from aiohttp import web

from cleancut import CallTimeout, Client, Refused, Rejected

team = Client(folder=os.environ.get("CLEANCUT_DIR", ".cleancut/dev"))
routes = web.RouteTableDef()
ORDER = "/orders/{id:[A-Za-z0-9]{1,64}}"


@routes.put(ORDER)
async def place_order(request: web.Request) -> web.Response:
    try:
        order = msgspec.convert(msgspec.json.decode(await request.read(), type=dict) | request.match_info, Order)
        await team.call(Desk.on_order, "main", order, token=order.id)  # the token makes a repeated request harmless
    except (msgspec.DecodeError, Rejected) as error:
        return web.json_response({"error": str(error)}, status=422)
    except Refused as error:
        return web.json_response({"error": error.code}, status=409 if error.code == "token-conflict" else 503)
    except CallTimeout:
        return web.json_response({"error": "no answer yet; send it again"}, status=503)
    return web.json_response({"id": order.id}, status=202)


@routes.get(ORDER)
async def show_order(request: web.Request) -> web.Response:
    try:
        progress = await team.workflow(fulfil, request.match_info["id"]).status()
    except Refused as error:
        return web.json_response({"error": error.code}, status=404 if error.code == "no-task" else 503)
    return web.json_response({"state": progress.state, "status": progress.status})


if __name__ == "__main__":
    server = web.Application()
    server.add_routes(routes)
    web.run_app(server, host="127.0.0.1", port=int(os.environ.get("PORT", "8080")))

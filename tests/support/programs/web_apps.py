"""Web applications that are clients of `client_program`. ``GET /TEXT`` says the text, and answers its number."""

import os

from cleancut import BlockingClient, Client
from tests.support.programs.client_program import History, Say, Speak

FOLDER = os.environ.get("CHAT_FOLDER", "chat")
blocking = BlockingClient(folder=FOLDER)
team = Client(folder=FOLDER)


async def asgi(scope, _, send):
    line = await team.call("talker/uvicorn", Say(scope["path"][1:]))
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": str(line.number).encode()})


def with_flask():
    from flask import Flask

    app = Flask(__name__)
    blocking.call("talker/flask", History())  # so it has its thread and a connection before the fork

    @app.get("/<text>")
    def say(text):
        def body():
            assert [line.text for line in blocking.stream("talker/flask", Speak(FOLDER))] == ["hello", "world"]
            yield str(blocking.call("talker/flask", Say(text)).number)

        return body()

    return app


def with_django():
    from django.conf import settings
    from django.core.wsgi import get_wsgi_application
    from django.http import HttpResponse
    from django.urls import path

    async def say(_, text):
        """Django makes an event loop for each request."""
        return HttpResponse(str((await team.call("talker/django", Say(text))).number))

    class Urls:
        urlpatterns = (path("<text>", say),)

    settings.configure(ROOT_URLCONF=Urls, ALLOWED_HOSTS=["127.0.0.1"])
    return get_wsgi_application()

"""The world outside, which does not roll back: a language model and a bank. Agents call it only through `ctx.step`."""

import json
import random
import time
from urllib.request import Request, urlopen

import settings

from cleancut import DidNotHappen, report_usage


def write_card(occasion: str) -> str:
    if not settings.MODEL_URL:
        return f"{random.choice(['Best wishes', 'Congratulations', 'Much joy'])} on your {occasion}!"
    prompt = f"Write one sentence for a greeting card. The occasion: {occasion}"
    body = {"model": settings.MODEL, "messages": [{"role": "user", "content": prompt}]}
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {settings.MODEL_KEY}"}
    headers["User-Agent"] = "cleancut-team"  # some firewalls refuse the one of urllib
    request = Request(f"{settings.MODEL_URL.rstrip('/')}/chat/completions", json.dumps(body).encode(), headers)
    with urlopen(request, timeout=120) as answer:
        reply = json.load(answer)
    choice, used = reply["choices"][0], reply.get("usage") or {}
    report_usage(input_tokens=used.get("prompt_tokens") or 0, output_tokens=used.get("completion_tokens") or 0)
    # What a step returns is recorded for good. After an error the model is asked again.
    if not choice["message"].get("content"):
        raise RuntimeError(f"the model gave no text; its finish_reason is {choice.get('finish_reason')}")
    return choice["message"]["content"]


def charge(order: str, cents: int, *, token: str) -> str:
    """A bank that is a file. It takes the money whenever it is called, and answers a little later."""
    with (settings.FOLDER / "bank.jsonl").open("a") as book:
        print(json.dumps({"order": order, "cents": cents, "token": token}), file=book)
    time.sleep(settings.BANK_SECONDS)
    return f"receipt {token}"


def find_charge(token: str) -> str | DidNotHappen:
    return f"receipt {token}" if any(row["token"] == token for row in rows("bank.jsonl")) else DidNotHappen()


def rows(name: str) -> list[dict]:
    """The whole lines of a file in the cluster's folder."""
    file = settings.FOLDER / name
    return [json.loads(line) for line in file.read_bytes().split(b"\n")[:-1]] if file.exists() else []

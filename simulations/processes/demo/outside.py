"""The demo's external bank: a process that charges cards and keeps its own ledger.

``python -m simulations.processes.demo.outside LEDGER.jsonl [ANSWER_MS [HOST]]`` prints ``{"url": ...}`` and serves
until its standard input closes or it receives SIGTERM.

The bank is deliberately not idempotent: every request is a new charge, which is written to disk before the reply. The
ledger therefore reveals duplicate and missing charges.

    POST /charges {"token", "order", "cents"}   -> {"receipt"}
    GET  /charges/{token}                       -> {"receipt"} of the first charge with this token, or 404
    GET  /ledger                                -> [{"receipt", "token", "order", "cents"}, ...] in order

The same routes under ``/payouts`` serve the wallets, with a second ledger. Their `MailServer` is there too.
"""

from __future__ import annotations

import asyncio
import errno
import json
import os
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from aiohttp import web

if TYPE_CHECKING:
    from collections.abc import Iterable


class Charge(msgspec.Struct, frozen=True, kw_only=True):
    """One line of the ledger."""

    receipt: str
    token: str
    """The client's id for this charge, normally a step id. Used for lookups, never for deduplication."""
    order: str
    cents: int


class _Request(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    token: str
    order: str
    cents: int


class OutsideBank:
    """The bank's state: an append-only file, and the first charge of each token."""

    def __init__(self, ledger: Path, *, answer_seconds: float = 0.0) -> None:
        """Open or create a ledger.

        Args:
            ledger: File with one JSON document per line.
            answer_seconds: Time from a charge to its answer. A client that dies in it has no answer.
        """
        self._answer_seconds = answer_seconds
        self.charges = read_ledger(ledger) if ledger.exists() else []
        self._receipts = {charge.token: charge.receipt for charge in reversed(self.charges)}
        self._file = os.open(ledger, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)

    def charge(self, token: str, order: str, cents: int) -> str:
        """Make one more charge, whatever was charged before. Returns the receipt."""
        charge = Charge(receipt=f"r{len(self.charges) + 1}", token=token, order=order, cents=cents)
        line = msgspec.json.encode(charge) + b"\n"
        written = os.write(self._file, line)
        if written < len(line):
            os.ftruncate(self._file, os.fstat(self._file).st_size - written)
            raise OSError(errno.ENOSPC, "the ledger's disk is full")
        os.fsync(self._file)
        self.charges.append(charge)
        self._receipts.setdefault(token, charge.receipt)
        return charge.receipt

    def receipt(self, token: str) -> str | None:
        """Receipt of the first charge with this token."""
        return self._receipts.get(token)

    def close(self) -> None:
        """Close the ledger."""
        os.close(self._file)

    def application(self) -> web.Application:
        """The HTTP server. It handles one charge at a time."""
        application = web.Application()
        application.add_routes(
            [
                web.post("/charges", self._post),
                web.get("/charges/{token}", self._get),
                web.get("/ledger", self._ledger),
            ]
        )
        return application

    async def _post(self, request: web.Request) -> web.Response:
        try:
            body = msgspec.json.decode(await request.read(), type=_Request)
        except msgspec.MsgspecError as error:
            return web.json_response({"error": str(error)}, status=400)
        receipt = self.charge(body.token, body.order, body.cents)
        await asyncio.sleep(self._answer_seconds)
        return web.json_response({"receipt": receipt})

    async def _get(self, request: web.Request) -> web.Response:
        receipt = self.receipt(request.match_info["token"])
        if receipt is None:
            return web.json_response({"error": "no charge with this token"}, status=404)
        return web.json_response({"receipt": receipt})

    async def _ledger(self, _request: web.Request) -> web.Response:
        return web.Response(body=msgspec.json.encode(self.charges), content_type="application/json")


class MailServer:
    """Refuses the first attempt at the receipt of each payday's first withdrawal, until it is repaired."""

    def __init__(self) -> None:
        self._refused: set[str] = set()
        self._is_repaired = False

    def routes(self) -> list[web.RouteDef]:
        """Its HTTP routes."""
        return [web.post("/mail", self._send), web.post("/mail/repair", self._repair)]

    async def _send(self, request: web.Request) -> web.Response:
        withdrawal = await request.text()
        if self._is_repaired or withdrawal in self._refused or not withdrawal.endswith("a"):
            self._refused.discard(withdrawal)
            return web.Response()
        self._refused.add(withdrawal)
        return web.Response(status=503, reason="refused on purpose")

    async def _repair(self, _request: web.Request) -> web.Response:
        self._is_repaired = True
        return web.Response()


class Audit(msgspec.Struct, frozen=True, kw_only=True):
    """Differences between the ledger and the orders that the cluster holds as paid."""

    charges: int
    duplicated: tuple[str, ...]
    """Orders that were charged more than once."""
    lost: tuple[str, ...]
    """Orders that the cluster holds as paid and the bank never charged."""
    cents: int
    """Sum of all charges."""


def audit(charges: Iterable[Charge], paid: Iterable[str]) -> Audit:
    """Compare the ledger with the cluster.

    Args:
        charges: The bank's ledger.
        paid: Orders that the cluster holds as paid.
    """
    counts: dict[str, int] = {}
    cents = 0
    for charge in charges:
        counts[charge.order] = counts.get(charge.order, 0) + 1
        cents += charge.cents
    return Audit(
        charges=sum(counts.values()),
        duplicated=tuple(sorted(order for order, count in counts.items() if count > 1)),
        lost=tuple(sorted(set(paid) - counts.keys())),
        cents=cents,
    )


def read_ledger(path: Path) -> list[Charge]:
    """Read all charges, in order. An incomplete last line does not count: the bank has not answered that charge yet.

    Raises:
        msgspec.MsgspecError: A line is not a valid charge.
    """
    lines, _, _ = path.read_bytes().rpartition(b"\n")
    return [msgspec.json.decode(line, type=Charge) for line in lines.splitlines()]


def payouts_beside(ledger: Path) -> Path:
    """The file of the wallets' ledger."""
    return ledger.with_suffix(".payouts.jsonl")


async def serve(ledger: Path, answer_seconds: float, host: str = "127.0.0.1") -> int:
    """Serve on a free port until standard input ends. Returns the process's exit code."""
    bank = OutsideBank(ledger, answer_seconds=answer_seconds)
    payouts = OutsideBank(payouts_beside(ledger), answer_seconds=answer_seconds)
    application = bank.application()
    for_wallets = payouts.application()
    for_wallets.add_routes(MailServer().routes())
    application.add_subapp("/payouts", for_wallets)
    runner = web.AppRunner(application, access_log=None)
    await runner.setup()
    site = web.TCPSite(runner, host, 0)
    await site.start()
    host, port = runner.addresses[0][:2]
    sys.stdout.write(json.dumps({"url": f"http://{host}:{port}"}) + "\n")
    sys.stdout.flush()
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, reader.feed_eof)
    await reader.read()
    await runner.cleanup()
    bank.close()
    payouts.close()
    return 0


if __name__ == "__main__":
    sys.exit(
        asyncio.run(serve(Path(sys.argv[1]), float(sys.argv[2]) / 1000 if len(sys.argv) > 2 else 0.0, *sys.argv[3:4]))
    )

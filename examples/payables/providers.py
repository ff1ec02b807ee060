"""Fakes of the model, the mail server and the bank."""

import re
from dataclasses import dataclass
from pathlib import Path

from cleancut import report_usage


@dataclass
class Invoice:
    supplier: str
    number: str
    cents: int


@dataclass
class Settlement:
    """The body of the bank's webhook."""

    event: str
    reference: str
    paid: bool


def say(line: str) -> None:
    print(f"{line}\n", end="", flush=True)  # one write, because plain steps run in threads


async def read_invoice(scan: str) -> Invoice | None:
    report_usage(input_tokens=len(scan) // 4, output_tokens=20)
    found = re.fullmatch(r"(\w+) invoice (\w+): (\d{1,12}) cents", scan.strip())
    return Invoice(found[1], found[2], int(found[3])) if found else None


def send_mail(subject: str, *, token: str) -> None:
    Path("mail").mkdir(exist_ok=True)
    if not Path("mail", token).exists():  # a mail is idempotent only if its service takes a token
        say(f"mail: {subject}")
        Path("mail", token).write_text(subject)


def transfer(reference: str, invoice: Invoice, *, token: str) -> None:
    Path("bank").mkdir(exist_ok=True)
    Path("bank", token).write_text(reference)  # one file for each payment; a repeated token makes no second one
    say(f"bank: {invoice.cents} cents to {invoice.supplier} for {reference}")

"""Keeps passwords out of the client libraries' error messages, which reach logs, alerts and views."""

from __future__ import annotations

import re
from collections.abc import Iterable
from urllib.parse import unquote

from protocol.control.alerts import one_line


class Redactor:
    def __init__(self, secrets: Iterable[str]) -> None:
        if isinstance(secrets, str):
            secrets = [secrets]
        self._secrets = sorted(filter(None, secrets), key=len, reverse=True)

    def describe(self, error: BaseException) -> str:
        """Describe an error in one line. It is shortened last, so that no part of a password remains."""
        text = f"{type(error).__name__}: {error}"
        for secret in self._secrets:
            text = text.replace(secret, "***")
        return one_line(" ".join(text.split()))


def passwords_in(address: str) -> list[str]:
    """Find the passwords in a URL or a libpq connection string, even if it is malformed."""
    passwords = re.findall(r"://[^:/]*:(.*)@", address)
    # A parser splits a password at unescaped punctuation, and then reports a part of it as a bad host or port.
    passwords += [part for password in passwords for part in re.findall(r"[^@/:?#]{3,}", password)]
    passwords += [text.strip("'") for text in re.findall(r"password\s*=\s*('[^']*'|[^&\s]+)", address)]
    return [*passwords, *map(unquote, passwords)]

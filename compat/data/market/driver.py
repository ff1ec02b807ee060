"""Controls and inspects a release's sample program `market.py`, for both recording and checking.

Files in the folder `world` switch the program's behaviour:

- `broken`: rented cars cannot be given back, and the agents `fussy` fail.
- `sleepy`: waiting turns leave memory after two seconds.
- `edited`: a deploy has changed a wait of the workflow `quote`, without declaring it.
- `mistaken`: a deploy has changed a wait of `buyer` and a send of `contract`, without declaring it.
"""

from typing import Any

from compat.data.bureau.driver import Bureau

NAMES = ("saved", "logged")
"""The work that is in an epoch, and the work that only the log has."""

TRIPS = ("rejected", "cancelled", "stuck", "open")
"""Sagas. Two are in the middle of their compensation, that of the third has failed, and the last has not begun it."""


class Market(Bureau):
    """A running `market.py`: in folder mode, or in database mode."""

    def held_agents(self) -> list[str]:
        """Return the agents whose turn waits for other code."""
        return [turn["agent"] for turn in self.cli("turns", "list", "--cause", "held")["turns"]]

    def total(self, **options: object) -> Any:
        """Return the total of all money, the part of it that is in open turns, and its doubts."""
        return self.request_all("total", ("", "", options, ""))[0]

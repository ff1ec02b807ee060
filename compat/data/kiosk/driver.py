"""Controls and inspects a release's sample program `kiosk.py`, for both recording and checking.

Files in the folder `world` switch the program's behaviour:

- `broken`: the mail server is unreachable.
- `sleepy`: waiting turns leave memory after two seconds.
- `edited`: a deploy has removed a wait of the workflow `offer`.
"""

from typing import Any

from compat.data.bureau.driver import Bureau


class Kiosk(Bureau):
    """A running `kiosk.py`: in folder mode, or as a cluster with coordinators."""

    def open_renewals(self) -> dict[str, Any]:
        """Return the labels and the status of each open workflow `renewal`."""
        listed = self.cli("task", "list", "--kind", "renewal", "--state", "open")["tasks"]
        return {task["agent"]: [task["labels"], task["status"]] for task in listed}

    def withdrawals(self, name: str) -> Any:
        """Return the withdrawal that an account has served, and then those that it has refused."""
        return self.request("call", f"account/{name}")

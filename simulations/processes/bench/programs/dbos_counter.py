# mypy: disable-error-code="import-not-found, misc, untyped-decorator"
"""The counter benchmark as a DBOS workflow. Argument: the database URL.

DBOS has no keyed state, so the caller passes in the count.
"""

import sys

from dbos import DBOS, SetWorkflowID

from .orders import counts, serve_blocking


@DBOS.step()
def nothing(number: int) -> int:
    """A no-op step."""
    return number


@DBOS.workflow()
def add(count: int, steps: int) -> int:
    """Run the steps, and return the incremented count."""
    for number in range(steps):
        nothing(number)
    return count + 1


def call(key: str, steps: int, token: str) -> int:
    """Run one workflow, using the idempotency key as its id."""
    with SetWorkflowID(token):
        return int(add(counts.get(key, 0), steps))


if __name__ == "__main__":
    DBOS(config={"name": "bench", "system_database_url": sys.argv[1], "enable_otlp": False, "run_admin_server": False})
    DBOS.launch()
    serve_blocking(call)

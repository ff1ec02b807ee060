# mypy: disable-error-code="import-not-found, misc, untyped-decorator"
"""A call as a workflow of DBOS. That has no keyed state, so the caller hands in the count. Argument: the database's URL."""

import sys

from dbos import DBOS, SetWorkflowID

from .orders import counts, serve_blocking


@DBOS.step()
def nothing(number: int) -> int:
    """A step."""
    return number


@DBOS.workflow()
def add(count: int, steps: int) -> int:
    """Make the steps, and count."""
    for number in range(steps):
        nothing(number)
    return count + 1


def call(key: str, steps: int, token: str) -> int:
    """Run one workflow, whose id is the token."""
    with SetWorkflowID(token):
        return int(add(counts.get(key, 0), steps))


if __name__ == "__main__":
    DBOS(config={"name": "bench", "system_database_url": sys.argv[1], "enable_otlp": False, "run_admin_server": False})
    DBOS.launch()
    serve_blocking(call)

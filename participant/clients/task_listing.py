"""Pages through the list of tasks so that each task comes once, although tasks change meanwhile.

The list is ordered by last change, so a task that changes would jump ahead of a plain cursor. Two things prevent that:

* Later pages end at the time that the first page has reached (``until_ms``). Newer records then move no task.
* A task whose first turn has not ended may have no record at all before that time. So the first page also brings all
  running tasks (``all_running``), which are held back until their place in the order.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from operator import itemgetter
from typing import Any, TypeAlias

FetchPage: TypeAlias = "Callable[[dict[str, str]], Awaitable[dict[str, Any]]]"


async def task_rows(fetch: FetchPage, query: dict[str, str]) -> AsyncIterator[dict[str, Any]]:
    """Yield the rows of all pages of ``GET /v1/tasks``, most recently changed first."""
    page = await fetch(query | {"all_running": "1"})
    seen: set[str] = set()
    held: list[dict[str, Any]] = []
    while True:
        held += [row for row in page["tasks"] if row["token"] not in seen]
        seen.update(row["token"] for row in page["tasks"])
        held.sort(key=itemgetter("changed_ms"), reverse=True)
        cursor = page["before"]
        reached_ms = int(cursor.partition("-")[0]) / 1000 if cursor else 0
        due = sum(row["changed_ms"] >= reached_ms for row in held)
        for row in held[:due]:
            yield row
        del held[:due]
        if not cursor:
            return
        query = {"until_ms": str(int(reached_ms)), **query, "before": cursor}
        page = await fetch(query)

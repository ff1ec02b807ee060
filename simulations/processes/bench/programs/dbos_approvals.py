# mypy: disable-error-code="import-not-found, misc, untyped-decorator, no-any-unimported"
"""The workflow of `approvals` in DBOS. Argument: the database URL."""

import asyncio
import sys

from dbos import DBOS, AsyncSQLAlchemyDatasource, SetWorkflowID, WorkflowHandleAsync
from sqlalchemy import text

from .approval_requests import INSERT, STEPS, report_waiting, serve


@DBOS.step()
async def nothing(number: int) -> int:
    """A no-op step."""
    return number


async def main(url: str) -> None:
    """Run until the input ends. The table exists already."""
    books = await AsyncSQLAlchemyDatasource.create(url, {"pool_size": 20, "max_overflow": 0, "pool_timeout": 600})

    @books.transaction(isolation_level="READ COMMITTED")  # PostgreSQL's default, which Cleancut's program has
    async def book(name: str) -> None:
        await books.sql_session().execute(text(INSERT), {"name": name})

    @DBOS.workflow()
    async def settle(name: str) -> str:
        for number in range(STEPS):
            await nothing(number)
        await book(name)
        report_waiting(name)
        return str(await DBOS.recv_async(timeout_seconds=600))

    async def start(name: str) -> WorkflowHandleAsync[str]:
        with SetWorkflowID(name):
            return await DBOS.start_workflow_async(settle, name)

    async def approve(name: str, run: WorkflowHandleAsync[str]) -> str:
        await DBOS.send_async(name, name, idempotency_key=name)
        return str(await run.get_result())

    DBOS.launch()
    await serve(start, approve)


if __name__ == "__main__":
    DBOS(config={"name": "bench", "system_database_url": sys.argv[1], "enable_otlp": False, "run_admin_server": False})
    asyncio.run(main(sys.argv[1]))

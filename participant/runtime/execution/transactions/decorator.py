"""`transaction`: turns a function that writes to a database into a step's function."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from functools import cached_property, wraps
from typing import TYPE_CHECKING, Any, Concatenate, cast

from participant.agents.calls.answer_types import returned_by
from participant.agents.context import Context
from participant.agents.steps.results import encode_unannotated, read_result, schema_of_result
from participant.agents.steps.rules import IN_STEP, DidNotHappen
from participant.runtime.execution.transactions.databases import Database, Transaction, resolved, run_blocking
from participant.runtime.execution.transactions.records import StepRecords, StepRow
from participant.runtime.execution.transactions.registry import TABLES
from participant.runtime.execution.transactions.with_psycopg import PsycopgDatabase
from participant.state.encoding.lenient import encode_equal
from participant.state.encoding.schema import Schema
from participant.state.encoding.untyped_enums import refusing_enums
from participant.state.fields import TURN_CONTEXT
from protocol.errors import ConfigError, LocalProtocolError
from protocol.postgres_url import names_postgres
from protocol.settings import bare

if TYPE_CHECKING:
    from participant.runtime.execution.replay.run import HandlerRun


class _Runner:
    """Calls one function in transactions."""

    def __init__(self, function: Callable[..., Any], table: StepRecords, *, wants_token: bool) -> None:
        self._function = function
        self._table = table
        self._wants_token = wants_token

    def __cleancut_parts__(self) -> tuple[()]:
        """The database is ignored when steps are compared on replay: its address may change with a deploy."""
        return ()

    async def run(self, token: str, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> object:
        function = self._function
        if self._wants_token:
            keywords = {**keywords, "token": token}
        if not (token and IN_STEP.get()):
            return await self._run_alone(arguments, keywords)
        context = cast("Context", TURN_CONTEXT.get())
        schema = self._schema
        label = f"result of {function.__name__}"

        async def work(opened: Transaction) -> bytes:
            result = await self._call(opened, arguments, keywords)
            # It is encoded before the commit, so a result that cannot be saved rolls the transaction back.
            with refusing_enums():
                if schema.declared is Any:
                    return encode_unannotated(result, context.self_id, label)
                return encode_equal(schema, result, context.self_id, label)

        running = self._table.run_once(_row_of(token), work)
        if self._table.database.is_per_thread and not _is_on_loop():
            assert context.run is not None, "a step is running"
            loop = cast("HandlerRun", context.run).sequencer.loop
            return read_result(schema, asyncio.run_coroutine_threadsafe(running, loop).result())
        return read_result(schema, await running)

    async def _call(self, opened: Transaction, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> object:
        result = await resolved(self._function(opened.handle, *arguments, **keywords))
        await opened.complete(result)
        return result

    async def look_up(self, token: str) -> object:
        """Resolve a step that a crash has interrupted."""
        recorded = await self._table.look_up(_row_of(token))
        return DidNotHappen() if recorded is None else read_result(self._schema, recorded)

    @cached_property
    def _schema(self) -> Schema:
        return schema_of_result(returned_by(self._function))

    async def _run_alone(self, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> object:
        name = self._function.__name__
        if not getattr(TURN_CONTEXT.get(None), "closed", True):
            raise LocalProtocolError(f"{name} would write again on each replay: call `await ctx.step({name}, ...)`")
        async with self._table.database.begin() as opened:
            return await self._call(opened, arguments, keywords)


def _row_of(token: str) -> StepRow:
    context = cast("Context", TURN_CONTEXT.get())
    assert context.host.steps is not None, "a step is running"
    return StepRow(token, context.host.steps.ledger_id(), context.self_id)


def _is_on_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _database_for(target: object, *, is_async: bool) -> Database:
    """Wrap the argument of ``@transaction`` for a plain or an async function. Raises `ConfigError`."""
    if isinstance(target, str):
        url = bare(target)
        if "://" in url and not names_postgres(url):
            raise ConfigError("transaction", "psycopg needs a postgresql:// URL. For others, pass create_engine(url)")
        return PsycopgDatabase(url, is_async=is_async)
    names = {cls.__name__ for cls in type(target).__mro__}
    if names & {"Engine", "sessionmaker", "AsyncEngine", "async_sessionmaker"}:
        from participant.runtime.execution.transactions.with_sqlalchemy import SqlAlchemyDatabase

        database: Database = SqlAlchemyDatabase(target, is_async=is_async)
    elif names & {"ConnectionPool", "AsyncConnectionPool"}:
        database = PsycopgDatabase(target, is_async=is_async)
    else:
        raise ConfigError(
            "transaction",
            "steps run concurrently, so each needs its own connection. Pass an SQLAlchemy engine or sessionmaker, "
            f"a psycopg pool or a PostgreSQL URL, not a {type(target).__name__}",
        )
    if is_async != any(name.lower().startswith("async") for name in names):
        wanted = "a plain def" if is_async else "an async def"
        raise ConfigError("transaction", f"with this {type(target).__name__}, the function must be {wanted}")
    return database


def transaction[**P, R](database: object) -> Callable[[Callable[Concatenate[Any, P], R]], Callable[P, R]]:
    """Make ``ctx.step(function, ...)`` run a function in one transaction of your database, exactly once.

    The function gets a connection or session as its first argument, and must not commit. The step's id and result
    commit with its rows, so it is never in doubt. If it raises, nothing is written. After a serialization failure, a
    deadlock or a busy SQLite, it is called again.
    Outside a turn, a direct call runs an ordinary transaction.

    Args:
        database: An SQLAlchemy engine or sessionmaker for PostgreSQL or SQLite, a psycopg pool, or a PostgreSQL URL
            as for ``database=``. An ``async def`` needs an async one, or the URL.

    Raises:
        ConfigError: `database` is something else, or does not suit the function.
    """
    if inspect.isfunction(database):
        raise TypeError("@transaction needs the database: write @transaction(engine)")

    def decorate(function: Callable[..., Any]) -> Any:  # noqa: ANN401 - plain or async, as the function is
        signature = inspect.signature(function)
        parameters = list(signature.parameters.values())
        if not parameters or parameters[0].name in {"self", "cls", "ctx"}:
            raise TypeError(f"{function.__name__} must be a function whose first parameter is the connection")
        is_async = inspect.iscoroutinefunction(function)
        table = StepRecords(_database_for(database, is_async=is_async))
        wants_token = "token" in signature.parameters
        runner = _Runner(function, TABLES.setdefault((database, is_async), table), wants_token=wants_token)

        def plain(*arguments: object, token: str = "", **keywords: object) -> object:
            return run_blocking(runner.run(token, arguments, keywords))

        async def awaited(*arguments: object, token: str = "", **keywords: object) -> object:
            return await runner.run(token, arguments, keywords)

        if not wants_token:
            parameters.append(inspect.Parameter("token", inspect.Parameter.KEYWORD_ONLY, default=""))
        step: Any = wraps(function)(awaited if is_async else plain)
        step.__signature__ = signature.replace(parameters=sorted(parameters[1:], key=lambda parameter: parameter.kind))
        step.__cleancut_look_up__ = runner.look_up
        return step

    return decorate

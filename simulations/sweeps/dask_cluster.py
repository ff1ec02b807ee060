"""Runs seeds on a Dask cluster (``cleancut simulate sweep --dask URL``), if one machine is not enough.

A seed gives the same run only with the same code. So each worker is asked for its build, at first and again with each
seed (workers come and go), and one with another build ends the sweep. Only this module imports Dask.

A worker process runs one seed at a time, however many threads it has: a mutant changes the code for all threads, and an
interpreter runs only one of them at a time. So start workers with ``dask worker --nworkers N --nthreads 1``.
"""

from __future__ import annotations

import importlib
import logging
import math
import re
from functools import partial
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any, Final

from coordinator.cli.exits import Exit, Failure
from protocol.advice import install_command
from protocol.version import __version__
from simulations.build import build_digest, python_version
from simulations.sweeps.seed_process import SeedProcess
from simulations.sweeps.seeds import lost

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator

    from simulations.run import Outcome


CONNECT_SECONDS: Final = 10
WORKERS_SECONDS: Final = 30
"""How long the sweep waits for the first worker."""
TICK_SECONDS: Final = 0.5
ALONE_TICKS: Final = 120
"""How long the sweep waits without any worker before it gives up."""
POLL_TICKS: Final = 20
RESULT_SECONDS: Final = 60
AHEAD: Final = 2
"""Seeds per thread that the scheduler gets at a time: one runs, one waits."""
_PROCESS: Final = SeedProcess()
_URL: Final = re.compile(r"(?:(?:tcp|tls|ws|wss)://)?[^\s/]+:(?P<port>[0-9]{1,5})")

# Pickled by value, because a worker without Cleancut could not import this module.
_WHO: Final = """
def who():
    try:
        from simulations.build import build_digest, python_version
    except ImportError as error:
        return ("", str(error))
    return (build_digest(), python_version())
"""


def run_on_dask[Result](
    seeds: Iterator[int],
    *,
    url: str,
    mutant: str = "",
    run_one: Callable[[int, str], Result],
    timeout: float = math.inf,
) -> Generator[Result | Outcome | None]:
    """Yield outcomes as they arrive, and None after a moment without one.

    Args:
        seeds: Gives the next seed when the cluster can take one.
        url: The scheduler's address, such as ``tcp://10.0.0.7:8786``.
        mutant: A mutant.
        run_one: Runs one seed. If its workers die, an `Outcome` says so.
        timeout: Real seconds after which a seed counts as hung.

    Raises:
        Failure: Dask, the scheduler or workers are missing, or a worker has another build.
    """
    client = _connected(url)
    try:
        yield from _Sweep(client, url, mutant, timeout, run_one=run_one).run(seeds)
    finally:
        client.close(timeout=CONNECT_SECONDS)


def run_there[Result](
    seed: int, mutant: str, build: str, timeout: float, *, run_one: Callable[[int, str], Result]
) -> Result | Outcome | str:
    """Run a seed on a worker. Return the outcome, or the worker's build digest if it is not the expected one."""
    return _PROCESS.run(partial(_run_if_same_build, mutant=mutant, build=build, run_one=run_one), seed, timeout)


def _run_if_same_build[Result](
    seed: int, *, mutant: str, build: str, run_one: Callable[[int, str], Result]
) -> Result | str:
    own = build_digest()
    if own != build:
        return own or "a build whose sources cannot be read"
    return run_one(seed, mutant)


def _connected(url: str) -> Any:  # noqa: ANN401 - distributed lacks useful type annotations
    try:
        distributed = importlib.import_module("distributed")
    except ImportError as error:
        raise Failure(
            Exit.USAGE, f"--dask needs Dask, which is not installed ({error})", install_command("dask")
        ) from None
    _check_url(url)
    # A lost scheduler is reported once, below, and not by Dask's loggers.
    # Some of its loggers have a level of their own.
    for logger in ("distributed", *logging.root.manager.loggerDict):
        if logger.startswith("distributed"):
            logging.getLogger(logger).setLevel(logging.CRITICAL)
    try:
        client = distributed.Client(url, timeout=CONNECT_SECONDS, name="cleancut-sweep", set_as_default=False)
    except (OSError, TimeoutError, ValueError, TypeError, ImportError) as error:
        raise Failure(
            Exit.UNREACHABLE,
            f"no Dask scheduler at {url}: {str(error) or type(error).__name__}",
            "start one with `dask scheduler`, and workers of this build with `dask worker URL --nthreads 1`",
        ) from None
    return client


def _check_url(url: str) -> None:
    """Check the URL, so that a typing error is reported at once and not after a connection's timeout."""
    match = _URL.fullmatch(url)
    if match is None or not 0 < int(match["port"]) < 65536:
        raise Failure(Exit.USAGE, f"{url[:80]!r} is not a valid Dask scheduler address", "such as tcp://10.0.0.7:8786")


class _Sweep[Result]:
    """One sweep with a connected client."""

    def __init__(
        self,
        client: Any,  # noqa: ANN401 - as above
        url: str,
        mutant: str,
        timeout: float,
        *,
        run_one: Callable[[int, str], Result],
    ) -> None:
        self._client = client
        self._url = url
        self._mutant = mutant
        self._timeout = timeout
        self._run_one = run_one
        self._build = build_digest()
        self._ended: SimpleQueue[Any] = SimpleQueue()
        self._open: dict[str, tuple[Any, int]] = {}
        """Key -> future and seed."""
        self._window = 0
        self._alone = 0

    def run(self, seeds: Iterator[int]) -> Generator[Result | Outcome | None]:
        self._check_workers()
        ticks = 0
        more = True
        try:
            while True:
                while more and len(self._open) < self._window:
                    seed = next(seeds, None)
                    if seed is None:
                        more = False
                    else:
                        self._submit(seed)
                if not self._open:
                    return
                try:
                    future = self._ended.get(timeout=TICK_SECONDS)
                except Empty:
                    ticks += 1
                    self._poll_workers(ticks)
                    yield None
                    continue
                self._alone = 0
                yield self._outcome(future)
        finally:
            if self._client.status == "running":
                self._client.cancel([future for future, _ in self._open.values()], force=True)

    def _submit(self, seed: int) -> None:
        future = self._client.submit(
            run_there,
            seed,
            self._mutant,
            self._build,
            self._timeout,
            run_one=self._run_one,
            pure=False,
            key=f"{self._client.id}-seed-{seed}",
        )
        self._open[future.key] = (future, seed)
        future.add_done_callback(self._ended.put)

    def _outcome(self, future: Any) -> Result | Outcome:  # noqa: ANN401 - a future of distributed
        _, seed = self._open.pop(future.key)
        if future.status == "cancelled" or self._client.status != "running":
            raise self._gone()
        try:
            result = future.result(timeout=RESULT_SECONDS)
        except (ImportError, AttributeError) as error:
            raise Failure(
                Exit.REFUSED, f"a Dask worker cannot run seed {seed}: {error}", "install this build of Cleancut there"
            ) from None
        except Exception as error:
            if self._client.status != "running":
                raise self._gone() from None
            if type(error).__name__ != "KilledWorker":
                raise Failure(Exit.REFUSED, f"Dask failed with seed {seed}: {type(error).__name__}: {error}") from error
            return lost(seed, "died, on each Dask worker that tried it (out of memory?)")
        if isinstance(result, str):
            raise self._build_mismatch("a Dask worker that joined later", result, "")
        return result  # type: ignore[no-any-return]  # what `run_there` gives

    def _check_workers(self) -> None:
        try:
            self._client.wait_for_workers(1, timeout=WORKERS_SECONDS)
        except TimeoutError:
            raise Failure(
                Exit.UNREACHABLE,
                f"the Dask scheduler at {self._url} has no workers",
                f"start some: dask worker {self._url} --nworkers N --nthreads 1",
            ) from None
        scope: dict[str, Any] = {"__name__": "__main__"}
        exec(_WHO, scope)  # noqa: S102 - a constant of this module
        for address, answer in sorted(self._client.run(scope["who"], on_error="return").items()):
            if isinstance(answer, BaseException):
                raise Failure(Exit.REFUSED, f"the Dask worker {address} does not answer: {answer}")
            build, version_or_error = answer
            if build != self._build:
                raise self._build_mismatch(f"the Dask worker {address}", build, version_or_error)
            if version_or_error != python_version():
                raise Failure(
                    Exit.REFUSED,
                    f"the Dask worker {address} runs Python {version_or_error}, "
                    f"and this is {python_version()}: results might differ",
                    "use the same version there",
                )
        self._window = AHEAD * max(1, sum(self._client.nthreads().values()))

    def _poll_workers(self, ticks: int) -> None:
        """Check that there are workers, after a moment without an outcome."""
        if self._client.status != "running":
            raise self._gone()
        if ticks % POLL_TICKS:
            return
        try:
            threads = sum(self._client.nthreads().values())
        except OSError:
            raise self._gone() from None
        self._window = max(self._window, AHEAD * threads)
        self._alone = 0 if threads else self._alone + POLL_TICKS
        if self._alone >= ALONE_TICKS:
            raise Failure(Exit.UNREACHABLE, f"the Dask scheduler at {self._url} has no workers any more")

    def _gone(self) -> Failure:
        running = ", ".join(str(seed) for _, seed in list(self._open.values())[:8])
        return Failure(
            Exit.UNREACHABLE,
            f"the Dask scheduler at {self._url} is gone" + (f"; seeds {running} were running" if running else ""),
            "run the rest again with --seeds",
        )

    def _build_mismatch(self, worker: str, build: str, reason: str) -> Failure:
        problem = f"runs another build of Cleancut ({build})" if build else f"has no Cleancut ({reason})"
        return Failure(
            Exit.REFUSED,
            f"{worker} {problem}; this is {__version__}, build {self._build}: "
            "the same seed would produce a different run",
            "install the same commit on that worker",
        )

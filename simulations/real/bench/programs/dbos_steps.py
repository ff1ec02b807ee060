"""Does the same as `folder_steps`, with DBOS on SQLite. A thread stands for an agent, and a workflow for a turn."""

import importlib
import os
import struct
import sys
import threading
import time


def work(number: int) -> int:
    """Tell the benchmark of this step."""
    os.write(1, struct.pack("dd", time.monotonic(), time.process_time()))
    return number + 1


def main(workers: int, steps: int) -> None:
    """Run workflows until the process is killed."""
    dbos = importlib.import_module("dbos").DBOS
    dbos(config={"name": "bench", "system_database_url": "sqlite:///dbos.sqlite", "enable_otlp": False})
    step = dbos.step()(work)

    def chain() -> None:
        for number in range(steps):
            step(number)

    workflow = dbos.workflow()(chain)

    def repeat() -> None:
        while True:
            workflow()

    dbos.launch()
    for _ in range(workers - 1):
        threading.Thread(target=repeat, daemon=True).start()
    repeat()


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))

"""Prints which share of the product's statements the seeds run, by folder: ``python -m tests.statements SEEDS [FILE]``.

It runs so many seeds of all workloads, and some of the two small worlds that have code of the product: the replicated
log's and the collector's. Statements are counted as coverage.py counts them, also in files that no seed imports. FILE
keeps the data, for ``coverage report --data-file FILE --show-missing``.
"""

import os
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from coverage import Coverage

ROOT = Path(__file__).parents[1]
PRODUCT = ("coordinator", "participant", "protocol")
APART = ("coordinator/cli/", "participant/testing/")
"""The command line and the test kit. The adapters lie in `cleancut`."""
SETTINGS = f"""
[run]
source = {", ".join(str(ROOT / package) for package in PRODUCT)}
concurrency = multiprocessing, thread
parallel = true
sigterm = true
"""


def sweeps(seeds):
    return [
        f"coordinator.cli simulate sweep --workload all --seeds 0..{seeds - 1} --jobs 2",
        "simulations.raft sweep --seeds 0..2 --kind rejoin --kind changes-from-one --kind bad-minority",
        "simulations.retention sweep --seeds 0..19",
    ]


def measure(commands, data_file):
    with tempfile.TemporaryDirectory() as folder:
        settings = Path(folder, "settings")
        settings.write_text(f"{SETTINGS}data_file = {folder}/data\n")
        for command in commands:
            words = [sys.executable, "-m", "coverage", "run", f"--rcfile={settings}", "-m", *command.split()]
            subprocess.run(words, cwd=ROOT, stdout=sys.stderr, check=True)
        coverage = Coverage(data_file=data_file, config_file=False)
        coverage.combine([str(path) for path in Path(folder).glob("data.*")], strict=True)
    coverage.save()
    return coverage


def count(coverage):
    """Statements, and those that were run, by folder."""
    there, run = Counter(), Counter()
    for file in (file for package in PRODUCT for file in (ROOT / package).rglob("*.py")):
        name = file.relative_to(ROOT).as_posix()
        if not name.startswith(APART):
            _, statements, _, missing, _ = coverage.analysis2(str(file))
            there[os.path.dirname(name)] += len(statements)
            run[os.path.dirname(name)] += len(statements) - len(missing)
    return there, run


def table(there, run):
    rows = [*((folder, there[folder], run[folder]) for folder in sorted(+there)), ("all", there.total(), run.total())]
    return "\n".join(f"{folder:42} {part:6} of {whole:6} {100 * part / whole:5.1f} %" for folder, whole, part in rows)


if __name__ == "__main__":
    print(table(*count(measure(sweeps(int(sys.argv[1])), sys.argv[2] if sys.argv[2:] else None))))

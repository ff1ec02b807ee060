"""Prints the simulator's statement coverage of the product, by folder.

Run ``python -m tests.support.measurements.statements SEEDS [FILE]``.

It runs SEEDS seeds of all workloads, and a few seeds of the Raft and retention simulations, which also run product
code. Statements are counted by coverage.py, including those in files that no seed imports. FILE keeps the data, for
``coverage report --data-file FILE --show-missing``.
"""

import os
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from coverage import Coverage

ROOT = Path(__file__).parents[3]
PRODUCT = ("coordinator", "participant", "protocol")
APART = ("coordinator/cli/", "participant/testing/")
"""Not counted: the command line and the test kit. The adapters are in `cleancut`, which is outside `PRODUCT`."""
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
    totals = Counter()
    covered = Counter()
    for file in (file for package in PRODUCT for file in (ROOT / package).rglob("*.py")):
        name = file.relative_to(ROOT).as_posix()
        if not name.startswith(APART):
            _, statements, _, missing, _ = coverage.analysis2(str(file))
            totals[os.path.dirname(name)] += len(statements)
            covered[os.path.dirname(name)] += len(statements) - len(missing)
    return totals, covered


def table(totals, covered):
    rows = [
        *((folder, totals[folder], covered[folder]) for folder in sorted(+totals)),
        ("all", totals.total(), covered.total()),
    ]
    return "\n".join(f"{folder:42} {part:6} of {whole:6} {100 * part / whole:5.1f} %" for folder, whole, part in rows)


if __name__ == "__main__":
    print(table(*count(measure(sweeps(int(sys.argv[1])), sys.argv[2] if sys.argv[2:] else None))))

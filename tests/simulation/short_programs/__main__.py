"""Compares the runs with the golden tables, or rewrites the tables. Prints how often each verdict occurs."""

import argparse
import gc
import sys
from collections import Counter

from tests.simulation.short_programs import tables
from tests.simulation.short_programs.enumeration import PARTS, Part, explore
from tests.simulation.short_programs.oracle import Verdict


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.short_programs", description=__doc__)
    parser.add_argument("only", nargs="*", help="such as one-action, two-faults/flow or two-actions/bare/timed")
    parser.add_argument("--write", action="store_true", help="store what is found in the tables")
    options = parser.parse_args()
    prefixes = [tuple(text.split("/")) for text in options.only] or [()]
    parts = [part for part in PARTS if any(part[: len(prefix)] == prefix for prefix in prefixes)]
    if not parts:
        parser.error(f"no part is named so; the first one is {PARTS[0]}")

    # Each run leaves a cluster as garbage. Collect several at once, and without scanning the imported modules.
    gc.freeze()
    gc.set_threshold(50_000)
    counts = Counter()
    has_differences = False
    for part in parts:
        results = explore(part)
        counts.update(result.verdict for result in results.values())
        golden, found = tables.read(tables.path_of(part)), tables.render(results)
        if options.write:
            _store(part, golden | found)
        elif differences := tables.differences(golden, found):
            has_differences = True
            print(differences, flush=True)
    _print_counts(counts)
    if not options.only:
        for form in ("account", "bare"):
            print(f"{form}, rejected or cancelled: {tables.count_endings(form)}")
    return int(has_differences)


def _store(part: Part, blocks: tables.Blocks) -> None:
    """Write the table of a part in the order of the enumeration, without programs that no longer exist."""
    path = tables.path_of(part)
    tables.write(path, {heading: blocks[heading] for heading in tables.headings_in(path) if heading in blocks})


def _print_counts(counts: Counter[Verdict]) -> None:
    for verdict in Verdict:
        print(f"{verdict:42} {counts[verdict]:6}")
    print(f"{'runs':42} {counts.total():6}")


if __name__ == "__main__":
    sys.exit(main())

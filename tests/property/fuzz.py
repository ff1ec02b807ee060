"""`make fuzz`: feeds `parsers.py` with inputs that coverage guides (atheris, which is libFuzzer for Python).

    python -m tests.property.fuzz FOLDER SECONDS [PART OF A NAME]

An input is the name of a parser, a line end, and its bytes. The folder keeps the inputs that reach new code, and those
that fail. With a file in place of the folder, that input is run once, without atheris.
"""

import hashlib
import importlib
import sys
from pathlib import Path


def run(parsers, data):
    name, _, rest = data.partition(b"\n")
    if parser := parsers.get(name.decode("latin-1")):
        parser.takes(rest)


def main(place, seconds="60", wanted=""):
    folder = Path(place)
    if folder.is_file():
        run(importlib.import_module("tests.property.parsers").PARSERS, folder.read_bytes())
        return
    import atheris

    with atheris.instrument_imports(include=["protocol", "coordinator", "participant"]):
        from tests.property.parsers import PARSERS
    parsers = {name: target for name, target in PARSERS.items() if wanted in name}
    if not parsers:
        sys.exit(f"no parser has {wanted!r} in its name; there are {', '.join(PARSERS)}")
    corpus = folder / "inputs"
    corpus.mkdir(parents=True, exist_ok=True)
    for name, parser in parsers.items():
        for sample in parser.samples:
            data = f"{name}\n".encode() + sample
            (corpus / hashlib.sha256(data).hexdigest()).write_bytes(data)

    def mutate(data, size_max, _seed):
        name, _, rest = data.partition(b"\n")
        return name + b"\n" + atheris.Mutate(rest or b"\0", max(1, len(rest), size_max - len(name) - 1))

    options = [f"-max_total_time={seconds}", "-timeout=10", "-max_len=8192", f"-artifact_prefix={folder}/"]
    atheris.Setup([sys.argv[0], str(corpus), *options], lambda data: run(parsers, data), custom_mutator=mutate)
    atheris.Fuzz()


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Sample data, and the files that a store has written."""

DATA = b"data" * 100


def files(folder):
    return sorted(str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file())

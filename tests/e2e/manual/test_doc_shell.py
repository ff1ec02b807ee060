"""The shell that runs the commands of the docs."""

from contextlib import closing

import pytest

from tests.support.manual.doc_pages import Command
from tests.support.manual.doc_shell import Shell


def write_output(folder, level):
    (folder / "output").write_text(f"2027-01-05T10:05:23.695Z {level:7} c1 has a new term\nready\n")


def test_an_info_line_may_precede_what_a_server_shows(tmp_path):
    write_output(tmp_path, "info")
    with closing(Shell(tmp_path)) as shell:
        shell.carry_out(Command(text="tail -f output &", line=1, shown=["ready"]))


def test_a_warning_may_not_precede_it(tmp_path):
    write_output(tmp_path, "warning")
    with closing(Shell(tmp_path)) as shell, pytest.raises(AssertionError, match="has a new term"):
        shell.carry_out(Command(text="cat output &", line=1, shown=["ready"]))

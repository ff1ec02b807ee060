"""Follows the guide to other languages, with `shop.py` in the place of its bank, which is a part of that shop."""

import shutil
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

from tests.support.manual.doc_pages import ROOT, Command, blocks, commands
from tests.support.manual.doc_shell import Shell

GUIDE = ROOT / "docs/other-languages.md"
HERE = Path(__file__).parent


@contextmanager
def running_shop(folder):
    """Yield a shell with the running program, its `api.json`, and the guide's variables."""
    (folder / "bank.py").write_text(blocks(GUIDE, "python")[0].text)
    shutil.copy(HERE / "shop.py", folder)
    with closing(Shell(folder)) as shell:
        for command in commands(blocks(GUIDE, "console")[0]):
            shell.carry_out(replace(command, text=command.text.replace("bank", "shop")))
        # A client's token may not search.
        shell.carry_out(Command("export OPERATOR_TOKEN=$(cleancut keys token operator --dir ./accounts)", 0))
        yield shell


def follow_section(shell, generator):
    """Run the commands of the block that names this generator, except those that install it."""
    (block,) = (block for block in blocks(GUIDE, "console") if generator in block.text)
    for command in commands(block):
        if not command.text.startswith(("npm install", "pip install")):
            shell.carry_out(command)

"""Printed commands run as they stand."""

import re

import click
import pytest

from coordinator.cli.root import root
from protocol.advice import LOCATION_COMMANDS, with_location


@pytest.mark.parametrize(
    "wanted",
    [
        "see `cleancut status@`, or `cleancut steps list --in-doubt@`",
        "it's `cleancut agent resume 'a/o'\"'\"'n `x` -- y'@`, isn't it",
        "`cleancut task show@ -- '-a b'`",
        "`cleancut status --dir other` `cleancut epoch --help` `cleancut new my-team` `cleancut agents`",
        "`cleancut status" + " x" * 5_000,
    ],
    ids=range(5),
)
def test_suggested_commands_include_the_cluster_location(wanted):
    assert with_location(wanted.replace("@", ""), ("--dir", "a b")) == wanted.replace("@", " --dir 'a b'")


@pytest.mark.parametrize("words", LOCATION_COMMANDS)
def test_suggested_commands_accept_the_location_option(words):
    found = root
    for word in words.split():
        found = found.get_command(click.Context(root), word)
    for command in getattr(found, "commands", {"": found}).values():
        assert "--dir" in {flag for parameter in command.params for flag in parameter.opts}, command.name


def test_the_help_begins_with_quickstart_and_has_each_command_once(cli):
    names = re.findall(r"^  ([a-z][a-z-]+)  ", cli("--help").out, re.MULTILINE)
    assert names[0] == "quickstart"
    assert sorted(names) == root.list_commands(click.Context(root))

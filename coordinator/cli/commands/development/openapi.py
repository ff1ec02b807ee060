"""``cleancut openapi``: the HTTP API for generators of clients and for gateways."""

from __future__ import annotations

import importlib
import json
import sys
from contextlib import redirect_stdout
from pathlib import Path
from typing import Final

import click

from coordinator.cli.arguments.user_code import agents_of, load
from coordinator.cli.display.output import note

_APPLICATION_TYPES: Final = "participant.clients.openapi"
"""Loaded by name, because the two packages do not import each other."""


@click.command()
@click.option(
    "--app",
    multiple=True,
    metavar="MODULE:NAME",
    help="Also describe the messages and replies of these agents, classes or workflows. May be repeated.",
)
def openapi(app: tuple[str, ...]) -> None:
    """Print the OpenAPI document of the HTTP API. No coordinator is asked."""
    text = (Path(__file__).parents[3] / "runtime" / "api" / "openapi.json").read_bytes()
    if not app:
        click.echo(text, nl=False)
        return
    import msgspec

    with redirect_stdout(sys.stderr):  # what a module prints must not end up in the document
        agents = [load("--app", place, "agents", agents_of) for place in app]
    document = json.loads(text)
    for warning in importlib.import_module(_APPLICATION_TYPES).add_application(document, agents):
        note(f"warning: {warning}")
    # Unlike `json`, msgspec writes valid JSON for an infinite default.
    click.echo(msgspec.json.format(msgspec.json.encode(document), indent=1))

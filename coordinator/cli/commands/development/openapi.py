"""``cleancut openapi``: the HTTP API for generators of clients and for gateways."""

from __future__ import annotations

from pathlib import Path

import click


@click.command()
def openapi() -> None:
    """Print the OpenAPI document of the HTTP API. No coordinator is asked."""
    click.echo((Path(__file__).parents[3] / "runtime" / "api" / "openapi.json").read_bytes(), nl=False)

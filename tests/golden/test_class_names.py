"""Recorded steps name classes by their module. So a public class that moves needs a line for `stored_module`."""

from pathlib import Path

import cleancut
import cleancut.sinks
import cleancut.testing
import participant
from participant.agents.steps.errors import stored_module
from participant.agents.steps.owners import owner_of
from participant.legacy.digests import compared


def test_public_classes_are_recorded_under_their_released_names():
    packages = cleancut, cleancut.sinks, cleancut.testing, participant
    public = [getattr(package, name) for package in packages for name in package.__all__]
    names = {f"{stored_module(cls)}.{cls.__qualname__}" for cls in public if isinstance(cls, type)}
    assert set(Path(__file__).with_name("released_classes.txt").read_text().split()) - names == set()


def test_a_step_with_a_client_has_the_digest_and_owner_that_a_release_gave_it():
    client = cleancut.Client.__new__(cleancut.Client)
    assert compared(print, (client, "a-17"), {}, declared=True).arguments.hex() == "dd42564e36f0124566680b57e58a84a0"
    assert owner_of(client.call) == "class participant.runtime.client:Client"

"""Reads and moves a participant's log without the participant. Commands load these modules by name."""

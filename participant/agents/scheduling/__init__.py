"""Timers and recurring schedules."""

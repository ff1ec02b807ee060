"""Fault injection, and the generation of fault schedules from a seed."""

"""Turns values into bytes and back, and checks that nothing is lost on the way. Pure."""

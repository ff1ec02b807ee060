"""Calls between agents and from outside: the caller's journal, answers, circles and kept replies. Pure."""

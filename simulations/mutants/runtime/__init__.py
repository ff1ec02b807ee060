"""Mutants of drivers, transports and external interfaces."""

"""Mutants: deliberate bugs that are patched into Cleancut for one run, to test that the simulator finds them."""

"""Deterministic simulation of pysyncobj, with and without our safety wrapper. Run ``python -m simulations.raft``."""

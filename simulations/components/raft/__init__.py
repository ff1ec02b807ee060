"""The Raft library (pysyncobj) in a deterministic world, alone and inside our shell. Run ``python -m simulations.raft``."""

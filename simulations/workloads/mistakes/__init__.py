"""Workload `mistakes`: agents with one mistake each, which an operator corrects after its error."""

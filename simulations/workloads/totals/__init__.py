"""Workload `totals`: money moves in every way that Cleancut offers, and each epoch must add up (I180)."""

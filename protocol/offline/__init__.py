"""Inspection and independent verification of stored epochs, without a running cluster."""

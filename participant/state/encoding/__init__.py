"""Serializes values and verifies that they round-trip without loss. No I/O."""

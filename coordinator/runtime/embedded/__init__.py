"""The coordinator in its participants' own process: over a folder, or in memory for tests."""

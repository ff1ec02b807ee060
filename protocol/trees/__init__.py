"""Merkle trees of workspace folders: their storage format, diffs and merges."""

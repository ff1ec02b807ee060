"""The content of a folder as a tree of blobs: its stored form, and the differences of two."""

"""A workspace on the disk: where it may be, saving it, and putting a tree back. All of it blocks."""

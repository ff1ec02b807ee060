"""The turn history: its records, the stored segments that hold them, and their reading and compaction."""

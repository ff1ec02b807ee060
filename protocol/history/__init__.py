"""The history of turns: its records, the segments that hold them in a store, and how they are read and tidied."""

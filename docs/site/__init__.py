"""Configuration and input for `make site`, which builds the manual as a website."""

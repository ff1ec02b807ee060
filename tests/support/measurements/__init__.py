"""Measurements that are run separately, with ``python -m``."""

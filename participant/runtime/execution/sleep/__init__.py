"""Evicts idle agents from memory ("sleep"), and reloads them from the store on demand ("wake")."""

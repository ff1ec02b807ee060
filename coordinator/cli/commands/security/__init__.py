"""Commands for keys, certificates, access tokens and the audit log."""

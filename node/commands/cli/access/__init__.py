"""The commands for access: tokens, logins, tenants, secrets and the audit log."""

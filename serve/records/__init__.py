"""Access to the server's database: tenants and API keys, the job queue, usage and the audit log."""

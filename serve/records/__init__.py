"""Access to the endpoint's database: tenants, the job queue, enrolments, deletions, usage and the audit log."""

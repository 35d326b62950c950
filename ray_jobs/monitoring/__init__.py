"""Reports a job's progress and cost to the ledger, the terminal, Prometheus and OpenTelemetry."""

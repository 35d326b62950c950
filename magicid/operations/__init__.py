"""What commands, the job and the endpoint do with a run: plan it, check it, show its status and delete people."""

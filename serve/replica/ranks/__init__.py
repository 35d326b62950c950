"""A replica on several GPUs: one process (rank) per GPU, of which rank 0 owns the batch and commands the others."""

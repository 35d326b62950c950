"""What every stage needs from Ray: the connection, the nodes and their GPUs, tasks, and the settings of Ray Data."""

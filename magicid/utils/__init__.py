"""Small helpers that know nothing about the method: devices, the machine, the terminal, ids and threads."""

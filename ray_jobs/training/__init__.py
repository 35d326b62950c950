"""Runs SFT and HPO with Ray Train.

On the driver, `trainers.py` starts the `TorchTrainer`s. Each of their workers runs `worker_loop.py`, which takes people
from the queue in `turns.py` and trains them with `worker.py`.
"""

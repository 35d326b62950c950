"""The decisions of Hybrid Preference Optimization (HPO). The functions are pure, and do not import torch.

A round starts from a person's adapter, and `rounds.py` connects its steps:

1. The adapter and the base model generate clips (`magicid.clips`), which get rewards (`magicid.rewards`).
2. `selection.py` chooses the preference pairs: moving clips against their still copies, and Pareto pairs (`fronts.py`).
3. `retention.py` measures how much of the base model's motion the adapter has lost, and sets the motion guidance.
4. `magicid.training.hpo` trains with the preference loss on the pairs, and with `magicid.training.losses.registry` on
   single clips: the face-identity loss, the head-colour loss, and the reference loss with its motion guidance.
5. `candidates.py` compares the checkpoints' validation clips, chooses one, and decides whether another round follows.
"""

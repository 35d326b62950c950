"""A short seeded training gives the stored losses, so the method cannot change unnoticed.

`seeded_training.py` runs the training, and says how to renew the stored values after an intended change.
"""

import json

import pytest

from tests.training.seeded_training import STORED_LOSSES, train

# Other CPU instructions round differently, and the face losses amplify that from HPO's second step on. With SSE or AVX
# instead of AVX2, values differed by less than 0.01 % before that step, and by up to 0.4 % afterwards.
EARLY_TOLERANCE = 0.002
LATE_TOLERANCE = 0.02


def test_sft_and_hpo_give_the_stored_losses(tmp_path):
    logs = train(tmp_path)
    stored = json.loads(STORED_LOSSES.read_text())
    for stage in ("sft", "hpo"):
        for step, (row, stored_row) in enumerate(zip(logs[stage], stored[stage], strict=True), 1):
            tolerance = LATE_TOLERANCE if stage == "hpo" and step > 1 else EARLY_TOLERANCE
            advice = "if this change is intended, run `python -m tests.training.seeded_training`"
            assert row == pytest.approx(stored_row, rel=tolerance), f"step {step} of {stage} differs; {advice}"

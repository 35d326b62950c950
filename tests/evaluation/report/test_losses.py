"""The report names the losses that were computed, not those that the recipe allows.

Training has a fine-tuning stage ("sft") and rounds of preference training ("hpo"). In their logs, the column `likeness`
shows that the face-identity loss ran, and `held` the reference loss. Motion guidance acts through the reference loss
(`hpo.hold`), and only if the adapter keeps less than 90% of the base model's motion (`Retention`).
"""

from __future__ import annotations

from dataclasses import replace

from magicid import recipe
from magicid.evaluation.report import build_report, losses
from magicid.runs.directory import Run, hpo_folder, identity_uri, retention_uri
from magicid.schema import Identity, Retention
from tests.evaluation.report.fake_run import write_log

PREFERENCE = "preference loss (Diffusion-DPO)"


def test_the_logs_the_masks_and_the_lost_motion_decide(tmp_path):
    run = Run(str(tmp_path))
    demo = recipe.load("demo")
    ada = Identity("ada", "team", [])
    assert losses.read(run, ada, demo) == {}
    for stage in ("sft", "hpo"):
        write_log(run, "ada", stage, [{"step": 1.0, "loss": 0.5}])
    assert losses.read(run, ada, demo) == {"sft": ["reconstruction loss"], "hpo": [PREFERENCE]}

    write_log(run, "ada", hpo_folder(2), [dict.fromkeys(["step", "likeness", "held", "reward_loss"], 1.0)])
    used = [PREFERENCE, "preference loss on reward pairs", "face-identity loss", "reference loss"]
    for motion, expected in ((0.95, used), (0.5, [*used, "motion guidance"])):
        run.write(retention_uri("ada", 2), [Retention(motion)], Retention)
        assert losses.read(run, ada, demo)["hpo"] == expected
    assert losses.read(run, replace(ada, overrides={"hpo.hold": "0"}), demo)["hpo"] == used[:-1]

    run.open(demo, "base")
    run.write(identity_uri("ada"), [replace(ada, masks=["mask.png"])], Identity)
    assert "on the photos:</b> masked reconstruction loss." in build_report(run)


def test_a_loss_of_only_some_people_gets_their_number():
    assert losses.describe([{"hpo": ["a", "b"]}, {"hpo": ["a"]}, {}]) == {"hpo": "a, b (1 of 2 people)"}

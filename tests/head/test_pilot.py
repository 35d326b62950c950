"""Tests a pilot, the job that compares variants of a recipe on a few people, on a real Ray head.

It runs for ada alone, in a copy of the run `finished`. That run trained her with the same settings (`RUN`, or `SMALL`
as options), so the default variant can reuse her adapter.
"""

import json
import shutil

import pytest

from magicid import adapters, storage
from magicid.runs import layout, ledger
from magicid.runs.directory import Run
from tests.head.conftest import RUN, SMALL
from tests.head.shell import sh

pytestmark = [pytest.mark.process_timing, pytest.mark.slow, pytest.mark.xdist_group("ray")]


def test_a_pilot_reuses_the_served_version_and_compares_fast_clips_and_fast_mode(head, home, finished, tmp_path):
    out = shutil.copytree(finished, tmp_path / "run")
    run = Run(str(out))
    people = home / "people" / "pilot.jsonl"
    people.write_text((home / "people" / "demo.jsonl").read_text().splitlines()[0])
    served = adapters.served_version(run.location, "ada")
    records = ledger.read(run)

    command = f"python -m ray_jobs.pilot --recipe demo --identities {people} --out {out} {SMALL}"
    command += " --fast-mode --variant fast-clips:repository.quality=fast,hpo.validation_clips=0"
    output = sh(f"ray job submit -- {command}", home, head)

    assert output.index("Estimated cost") < output.index(f"reused ada: {served.version}") < output.index("cannot tell")
    assert output.index("One person gives no interval") < output.index("Recommendation: keep default")
    assert "magicid submit --recipe" in output
    result = json.loads((out / "comparison.json").read_text())
    fast_motion = result["fast_mode"]["sides"][1]["measures"]["motion"]
    assert fast_motion["clips"] == RUN["evaluation.clips"]
    assert fast_motion["difference"] != 0
    default, variant = result["sides"]
    assert default["versions"]["ada"] == served.version != variant["versions"]["ada"]
    assert variant["measures"]["motion"]["clips"] == RUN["evaluation.clips"]
    assert "<video" in (out / "comparison.html").read_text()
    assert 'quality = "fast"' in (out / "variants" / "fast-clips.toml").read_text()
    assert [file.parent.name for file in out.glob("training/ada/pilot/*/*/log.parquet")] == ["hpo"]
    assert not list(out.glob(f"training/ada/pilot/*/*/{adapters.WEIGHTS_NAME}")), "the variant's version replaces it"
    assert (adapters.served_version(run.location, "ada"), ledger.read(run)) == (served, records)
    assert layout.undeclared(storage.list_relative(run.location)) == []

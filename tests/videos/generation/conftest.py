from dataclasses import replace
from pathlib import Path

import pytest

from magicid import recipe
from magicid.people.images.photos import read_image
from magicid.runs.directory import Run, identity_uri
from magicid.schema import Identity
from tests.serve import people
from tests.serve.endpoint import store_identity

EXAMPLES = Path(__file__).parents[3] / "examples" / "identities"


@pytest.fixture
def run(tmp_path):
    """A run with random adapters of the woman cleo and the man dan, who have photos, and of the imported ink."""
    run = Run(str(tmp_path / "trained" / "run"))
    run.open(recipe.load("face-world", {"sampling.steps": 4, "sampling.steering": 0}), people.base_sha256())
    for seed, name in enumerate(("cleo", "dan", "ink"), 1):
        people.publish(run.location, name, seed=seed, owner="team-a")
    for name, example, word in (("cleo", "ada", "woman"), ("dan", "bruno", "man")):
        store_identity(run.location, name, [read_image(str(EXAMPLES / example / "01.png"))])
        person = replace(run.identity(name), class_word=word, references=[[1.0] * 128])
        run.write(identity_uri(name), [person], Identity)
    return run

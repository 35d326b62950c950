"""A run records the folders to which batches delivered a person's videos, so that a deletion can clear them."""

from magicid.people.privacy.blocks import id_hash
from magicid.runs import deletions
from magicid.runs.directory import Run
from magicid.videos._delivery import records


def test_a_folder_that_two_batches_used_is_reported_once(tmp_path):
    run = Run(str(tmp_path))
    for batch in ("first", "second"):
        records.add(run.location, "ada", "s3://bucket/videos", batch)
    deletions.request(run, "ada")
    assert records.left_by_deletion(run.location, id_hash("ada")) == ["s3://bucket/videos"]

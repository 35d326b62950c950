"""A batch's output folder from magicid 0.6.0 resumes without a new video, and deleting a person clears it.

`campaign.generate` runs the current batch job on CSV rows of `person,prompt,file`, into `campaign.out`. `made` lists
the prompts that it had to generate, and `column` reads the table of results. A receipt is the record by which a job
recognises a delivered video.
"""

import json
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

from magicid import recipe, storage
from magicid.adapters import certificates
from magicid.adapters.provenance import Signer
from magicid.errors import MagicIDError
from magicid.people.privacy.blocks import id_hash
from magicid.videos._delivery import records
from magicid.videos._generation.checker import RequestChecker
from magicid.videos._generation.safeguards import new_claim, signed_mp4
from tests.serve import people
from tests.videos.batch.reviewing import delete, move


def digest(*values):
    return storage.sha256_bytes(json.dumps(values, sort_keys=True).encode())[:32]


def deliver_as_released(campaign, *requests, content=b""):
    """Write what 0.6.0 left for (prompt, file, status) rows of ada, where `status` is the user's own column."""
    checker = RequestChecker(campaign.run, recipe.load(people.RECIPE))
    state = campaign.out / ".magicid"
    rows = []
    for line, (prompt, name, status) in enumerate(requests, 2):
        key = digest(digest(checker.check(["ada"], prompt, {}).to_json(), name or {"status": status}, False), 1)
        file = name or f"ada-{key[:12]}.mp4"
        sha256 = storage.write_bytes(campaign.out / "videos" / file, content or key.encode())
        measured = {"seed": line, "verified": True, "likeness": 0.8, "seconds": 1.0, "sha256": sha256}
        receipt = {"key": key, "file": file, "people": ["ada"], "rejection": "", **measured}
        storage.write_json(state / f"receipts/{key}-{id_hash('ada')[:20]}.json", receipt)
        row = {"line": line, "status": "completed", "people": "ada", "versions": "", "prompt": prompt}
        rows.append(row | {"file": f"videos/{file}", **measured, "problem": "", "input_status": status})
    rows.append(rows[0] | {"people": "bruno"})
    storage.write_table(campaign.out / "results.parquet", rows, pa.Table.from_pylist(rows).schema)
    storage.write_json(state / "run.json", {"run": campaign.run})
    storage.write_json(state / "options.json", [])
    record = Path(campaign.run, records.FOLDER, id_hash("ada"), f"{storage.sha256_bytes(bytes(campaign.out))}.json")
    storage.write_json(record, {"location": str(campaign.out)})


def test_it_resumes_despite_a_new_column_a_moved_video_and_a_literal_placeholder(campaign, capsys):
    deliver_as_released(campaign, ("nods", "", "gold"), ("nods", "", "silver"), ("in {status}", "a.mp4", "red"))
    gold, silver, *_ = campaign.column("file")
    move(campaign, gold, "approved/gold.mp4")
    for note in ("yes", "no"):
        rows = (f"ada,nods,,silver,{note}", f"ada,nods,,gold,{note}", "ada,in {status},a,red,")
        campaign.generate(*rows, header="person,prompt,file,status,approved")
        assert (campaign.made, campaign.column("file")) == ([], [silver, "approved/gold.mp4", "videos/a.mp4"])
    assert "line 4: an earlier version ignored the placeholders" in capsys.readouterr().out


def test_a_deletion_finds_a_moved_video_without_knowing_its_size(campaign):
    deliver_as_released(campaign, ("nods", "a.mp4", "gold"))
    move(campaign, "videos/a.mp4", "approved/b.mp4")
    proof = delete(campaign, "ada")
    assert (proof.code, proof.videos, campaign.column("people")) == (0, ["approved/b.mp4"], ["bruno"])


def test_the_certificate_is_read_from_a_video(campaign, tmp_path, monkeypatch):
    keys = tmp_path / "keys"
    with monkeypatch.context() as patch:
        patch.setattr(certificates, "DEFAULT_SIGNER", "Example Ltd")
        signer = Signer.self_made(keys)
    video = signed_mp4(
        np.zeros((2, 48, 48, 3), "uint8"), 8, new_claim("base", "0" * 64, []), signer, visible_label=False
    )
    deliver_as_released(campaign, ("nods", "a.mp4", "gold"), content=video)
    with pytest.raises(MagicIDError, match="a certificate of Example Ltd"):
        campaign.generate("ada,nods,a")
    campaign.generate("ada,nods,a", certificate=f"{keys}/certificate.pem", private_key=f"{keys}/key.pem")
    assert not campaign.made

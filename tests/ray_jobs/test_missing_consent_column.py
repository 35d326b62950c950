"""A manifest that lacks a consent column withdraws no one, whereas an emptied or unclear cell does."""

from pathlib import Path

import pytest

from magicid.errors import ManifestError
from magicid.people import sending
from magicid.people.privacy import consent, permission
from magicid.runs.directory import Run
from ray_jobs.scheduling import job_turns
from ray_jobs.submitting import inputs
from tests.ray_jobs.instant import manifest, person, settings, start

RECIPE = settings(identities__require_consent=True)
COMPLETE = "id,photos,consent\nada,a.png,form 12\nbo,b.png,form 13\n"
WITHOUT_COLUMN = "id,photos\nada,a.png\nbo,b.png\n"


@pytest.fixture(autouse=True)
def photos(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("a.png", "b.png"):
        Path(name).write_text(name)


@pytest.fixture
def out(tmp_path):
    return tmp_path / "run"


def write(text):
    Path("people.csv").write_text(text)
    return str(Path("people.csv").resolve())


def send(text, out):
    return sending.send(write(text), str(out), RECIPE.identities)


def denied(out):
    return set(permission.read(str(out)).withdrawn)


def contents(out):
    return {file: file.read_bytes() for file in out.rglob("*") if file.is_file()}


@pytest.mark.parametrize(
    "read",
    [
        lambda people, out: sending.send(people, str(out), RECIPE.identities),
        lambda people, out: inputs.check_owners(people, str(out), RECIPE, print),
        lambda people, out: job_turns._record_denials(Run(str(out)), RECIPE, people, print),
    ],
    ids=["upload", "submission from shared storage", "waiting job"],
)
def test_a_file_without_the_column_changes_nothing(out, read):
    send(COMPLETE, out)
    before = contents(out)
    with pytest.raises(ManifestError, match=r"people\.csv has no column 'consent'"):
        read(write(WITHOUT_COLUMN), out)
    assert contents(out) == before
    assert send(COMPLETE, out).held_back == []


def test_a_first_file_without_the_column_records_nothing(out):
    with pytest.raises(ManifestError, match="no column 'consent'"):
        send(WITHOUT_COLUMN, out)
    assert contents(out) == {}


def test_a_job_rejects_the_file_at_its_start_and_ignores_it_later(out, tmp_path):
    at = {"sft": lambda *_: manifest(tmp_path, [person("ada")])}
    people = manifest(tmp_path, [person("ada", consent="form 12")])
    assert start(people, out, RECIPE, at).published == ["ada"]
    with pytest.raises(ManifestError, match="no column 'consent'"):
        start(people, out, RECIPE)
    assert denied(out) == set()


@pytest.mark.parametrize("cell", [",", ",pending", ""], ids=["emptied", "unclear", "omitted"])
def test_emptied_and_unclear_cells_withdraw_even_if_no_grant_is_left(out, cell):
    send(COMPLETE, out)
    sent = send(f"id,photos,consent\nada,a.png{cell}\nbo,b.png{cell}\n", out)
    assert denied(out) == {"ada", "bo"}
    assert start(sent.location, out, RECIPE).trained == [], "the uploaded manifest still has the column"


def test_people_who_were_granted_by_command_need_no_column(out):
    consent.grant(str(out), "ada", "form 12")
    for _ in range(2):
        assert send(WITHOUT_COLUMN, out).held_back == ["bo"]
    assert send(COMPLETE, out).held_back == []
    with pytest.raises(ManifestError, match="no column 'consent'"):
        send(WITHOUT_COLUMN, out)
    assert denied(out) == set()


@pytest.mark.parametrize("status", ["withdrawn", ""])
def test_a_file_with_only_the_status_column_withdraws_only_by_its_cells(out, status):
    send(COMPLETE, out)
    sent = send(f"id,photos,consent_status\nada,a.png,granted\nbo,b.png,{status}\n", out)
    assert denied(out) == {"bo"}
    assert [(row.name, "no column 'consent'" in row.problem) for row in sent.rejected] == [("ada", True)]
    assert list(out.glob("sent/ada/*"))

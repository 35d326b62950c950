"""Tests that every manifest format gives the same rows, and that an invalid row does not affect the others."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import fsspec
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from magicid import recipe as recipes
from magicid.errors import ManifestError
from magicid.people.identities import ManifestRow, read_manifest
from magicid.schema import Identity, arrow_schema, to_rows


def write_manifest(folder: Path, form: str, records: list[dict[str, Any]]) -> str:
    path = folder / f"manifest.{form}"
    if form == "jsonl":
        path.write_text("".join(json.dumps(record) + "\n" for record in records))
    elif form == "parquet":
        pq.write_table(pa.Table.from_pylist(records), path)
    else:
        columns = list(dict.fromkeys(key for record in records for key in record))
        lines = [",".join(columns)]
        for record in records:
            cells = [record.get(column, "") for column in columns]
            cells = [";".join(cell) if isinstance(cell, list) else str(cell) for cell in cells]
            lines.append(",".join(f'"{cell}"' for cell in cells))
        path.write_text("\n".join(lines) + "\n")
    return str(path)


RECORDS: list[dict[str, Any]] = [
    {"id": "ada", "photos": ["ada/1.png", "ada/2.png"], "owner": "x", "class_word": "woman", "consent": "c1",
     "priority": 5, "recipe.hpo.beta": 500, "captions": ["a {class_word} in the snow", ""]},
    {"id": "Bob-2", "photos": ["/abs/1.png", "s3://bucket/2.png"]},
]  # fmt: skip


@pytest.mark.parametrize("form", ["jsonl", "csv", "parquet"])
@pytest.mark.parametrize("by_folder", [False, True])
def test_every_format_gives_the_same_rows(tmp_path: Path, form: str, by_folder: bool) -> None:
    location = write_manifest(tmp_path, form, RECORDS)
    rows, rejected = read_manifest(str(tmp_path) if by_folder else location)
    assert rejected == []
    assert rows == [
        ManifestRow(
            "ada",
            [f"{tmp_path}/ada/1.png", f"{tmp_path}/ada/2.png"],
            "x",
            "woman",
            "c1",
            5,
            {"hpo.beta": "500"},
            captions=["a {class_word} in the snow", ""],
        ),
        ManifestRow("Bob-2", ["/abs/1.png", "s3://bucket/2.png"]),
    ]
    assert recipes.load("face-world").for_identity(rows[0].overrides).hpo.beta == 500


@pytest.mark.parametrize("form", ["jsonl", "parquet"])
def test_overrides_may_be_a_mapping(tmp_path: Path, form: str) -> None:
    given = {"hpo.beta": 10.5, "selection.same_prompt": False, "sft.prompt": "a {class_word}, smiling"}
    location = write_manifest(tmp_path, form, [{"id": "ada", "photos": ["1.png"], "overrides": given}])
    (row,), _ = read_manifest(location)
    settings = recipes.load("face-world").for_identity(row.overrides)
    assert settings.hpo.beta == 10.5
    assert settings.selection.same_prompt is False
    assert settings.sft.prompt == "a {class_word}, smiling"


def test_a_folder_of_folders_needs_no_manifest(tmp_path: Path) -> None:
    for name in ("bob/2.JPG", "ada/1.png", "bob/1.png", "bob/notes.txt", "ada/.hidden.png", "loose.png"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(b"x")
    rows, rejected = read_manifest(f"{tmp_path}/")
    assert rejected == []
    assert rows == [
        ManifestRow("ada", [f"{tmp_path}/ada/1.png"]),
        ManifestRow("bob", [f"{tmp_path}/bob/1.png", f"{tmp_path}/bob/2.JPG"]),
    ]


def test_manifests_are_read_from_any_fsspec_url() -> None:
    fs = fsspec.filesystem("memory")
    fs.pipe_file("/people/manifest.jsonl", json.dumps({"id": "ada", "photos": ["ada/1.png"]}).encode())
    fs.pipe_file("/folders/bob/1.png", b"x")
    try:
        (ada,), _ = read_manifest("memory://people/manifest.jsonl")
        assert ada.photos == ["memory://people/ada/1.png"]
        (same,), _ = read_manifest("memory://people")
        assert same.photos == ["memory:///people/ada/1.png"]
        (bob,), _ = read_manifest("memory://folders")
        assert (bob.id, bob.photos) == ("bob", ["memory:///folders/bob/1.png"])
        assert fsspec.open(bob.photos[0]).open().read() == b"x"
    finally:
        fs.rm("/people", recursive=True)
        fs.rm("/folders", recursive=True)


@pytest.mark.parametrize("form", ["jsonl", "csv", "parquet"])
def test_invalid_rows_are_rejected_and_the_others_are_read(tmp_path: Path, form: str) -> None:
    ids = ["ada", "a/b", "..", "../ada", "a.b", "a b", "x" * 64, "-a", "ADA", "ada", "ok_1"]
    location = write_manifest(tmp_path, form, [{"id": name, "photos": ["1.png"]} for name in ids])
    rows, rejected = read_manifest(location)
    assert [row.id for row in rows] == ["ada", "ok_1"]
    assert [item.name for item in rejected] == ids[1:-1]
    for number, item in enumerate(rejected, start=2):
        assert item.kind == "identity"
        assert item.problem.startswith(f"manifest.{form} row {number}: id ")
        assert item.action
    assert "appears twice" in rejected[-1].problem
    assert "appears twice" in rejected[-2].problem  # Some file systems ignore case.


@pytest.mark.parametrize(
    ("record", "problem"),
    [
        ({"id": None}, "it has no id"),
        ({"id": True}, "id True"),
        ({"photos": []}, "photos"),
        ({"photos": [1]}, "photos"),
        ({"class_word": "man}{"}, "class_word"),
        ({"captions": ["one", "two"]}, "2 captions for 1 photos"),
        ({"captions": [3]}, "captions [3]"),
        ({"captions": {"1.png": "one"}}, "captions {"),
        ({"captions": ["a" * 1001]}, "more than 1000 characters"),
        ({"captions": ["\ud800"]}, "not Unicode"),
        ({"priority": "high"}, "priority 'high'"),
        ({"priority": 1.5}, "priority 1.5"),
        ({"priority": math.inf}, "priority inf"),
        ({"priority": 2**63}, "too many digits"),
        ({"priority": 1e300}, "too many digits"),
        ({"id": "ſara"}, "id 'ſara'"),
        ({"owner": "\ud800"}, "not Unicode"),
        ({"photos": ["\ud800.png"]}, "not Unicode"),
        ({"overrides": {"sft.prompt": "\ud800"}}, "not Unicode"),
        ({"overrides": "[" * 100_000}, "overrides"),
        ({"owner": [3]}, "owner [3]"),
        ({"overrides": [1]}, "overrides"),
        ({"overrides": "{"}, "overrides"),
    ],
)
def test_an_invalid_value_is_reported_with_its_row_number(tmp_path: Path, record: dict[str, Any], problem: str) -> None:
    good = {"id": "good", "photos": ["1.png"]}
    rows, (rejected,) = read_manifest(
        write_manifest(tmp_path, "jsonl", [{"id": "ada", "photos": ["1"], **record}, good])
    )
    assert [row.id for row in rows] == ["good"]
    assert problem in rejected.problem
    assert "row 1" in rejected.problem


def test_the_largest_priorities_fit_a_table(tmp_path: Path) -> None:
    wanted = [2**63 - 1, -(2**63), 5, 0]
    records = [{"id": f"p{n}", "photos": ["1"], "priority": value} for n, value in enumerate(wanted)]
    rows, rejected = read_manifest(write_manifest(tmp_path, "jsonl", records))
    assert rejected == []
    assert [row.priority for row in rows] == wanted
    people = [Identity(row.id, row.owner, row.photos, priority=row.priority) for row in rows]
    table = pa.Table.from_pylist(to_rows(people), schema=arrow_schema(Identity))
    assert table["priority"].to_pylist() == wanted


def test_a_parquet_value_that_json_cannot_encode_rejects_its_row(tmp_path: Path) -> None:
    records = [
        {"id": "ada", "photos": ["1"], "recipe.sft.prompt": b"\xff"},
        {"id": "bob", "photos": ["1"], "recipe.sft.prompt": None},
    ]
    (row,), (rejected,) = read_manifest(write_manifest(tmp_path, "parquet", records))
    assert row.id == "bob"
    assert "the override 'sft.prompt' cannot be used" in rejected.problem


def test_errors_do_not_leak_the_secrets_of_a_signed_url(tmp_path: Path) -> None:
    signed = "nosuch://key:pass@h.example/{}?X-Amz-Signature=5ec2e7/2"
    problems = []
    for name in ("people", "manifest.csv"):
        with pytest.raises(ManifestError, match=rf"nosuch://h\.example/{name}: ") as caught:
            read_manifest(signed.format(name))
        problems.append(str(caught.value))
    _, (rejected,) = read_manifest(
        write_manifest(tmp_path, "jsonl", [{"id": "ada", "photos": [signed.format("1.png"), 3]}])
    )
    for text in (*problems, rejected.problem):
        assert "5ec2e7" not in text
        assert "pass" not in text


@pytest.mark.parametrize("form", ["jsonl", "csv", "parquet"])
def test_a_misspelt_column_suggests_the_correct_name(tmp_path: Path, form: str) -> None:
    location = write_manifest(tmp_path, form, [{"id": "ada", "photos": ["1.png"], "class_wrod": "man"}])
    with pytest.raises(ManifestError, match="unknown column 'class_wrod'") as caught:
        read_manifest(location)
    assert "did you mean 'class_word'?" in caught.value.action
    location = write_manifest(tmp_path, form, [{"id": "ada", "owner": "x"}])
    with pytest.raises(ManifestError, match="no column 'photos'"):
        read_manifest(location)


def test_locations_without_exactly_one_manifest_raise_an_error(tmp_path: Path) -> None:
    with pytest.raises(ManifestError, match=r"absent\.jsonl"):
        read_manifest(str(tmp_path / "absent.jsonl"))
    for location in (tmp_path / "nowhere", tmp_path):
        with pytest.raises(ManifestError, match="neither a manifest"):
            read_manifest(str(location))
    write_manifest(tmp_path, "jsonl", RECORDS)
    write_manifest(tmp_path, "csv", RECORDS)
    with pytest.raises(ManifestError, match=r"manifest\.csv, manifest\.jsonl"):
        read_manifest(str(tmp_path))

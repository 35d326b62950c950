"""A batch's table of video requests is read in the formats and spellings in which users save it.

Each row requests one video. Its `options` are the recognised generation settings, its `columns` are the user's other
cells, and its `problem` says why it is rejected.
"""

import gzip

import pytest
from openpyxl.styles import Font

from magicid.errors import ManifestError
from magicid.videos._batch import table
from tests.people.lists.table_files import edited, lines, parquet, xlsx

CSV = 'person,prompt,seed,Order no\nada,"nods, then talks",7,12\nada + 31,nods,,\n'
RECORDS = [
    {"person": ["ada"], "prompt": "nods, then talks", "seed": 7.0, "Order no": 12},
    {"person": ["ada", "31"], "prompt": "nods", "seed": float("nan"), "Order no": None},
]
FILES = {
    "plain.csv": CSV,
    "packed.csv.gz": gzip.compress(CSV.encode()),
    "german.csv": 'Kampagne\r\n\r\nPeople; Prompt ;SEED;Order no\r\nada;nods, then talks;7;12\r\n"ada; 31";nods;;\r\n',
    "excel.txt": "person\tprompt\tseed\tOrder no\nada\tnods, then talks\t7\t12\nada, 31\tnods\t\t\n".encode("utf-16"),
    "pandas.csv": """,person,prompt,seed,Order no\n0,ada,"nods, then talks",7,12\n1,"['ada', '31']",nods,nan,\n""",
    "wide.xlsx": xlsx('Person 1,Person 2,prompt,seed,Order no\nada,,"nods, then talks",7,12\nada,31,nods,,\n'),
    "records.jsonl": lines(*RECORDS),
    "records.parquet": parquet({name: [record[name] for record in RECORDS] for name in RECORDS[0]}),
}


@pytest.fixture
def read(tmp_path):
    def read(content, name="videos.csv", reader=table.read_requests):
        (tmp_path / name).write_bytes(content if isinstance(content, bytes) else content.encode())
        return reader(str(tmp_path / name))

    return read


@pytest.mark.parametrize("name", FILES)
def test_every_format_gives_the_same_rows(read, name):
    assert [(row.people, row.prompt, row.options, row.columns) for row in read(FILES[name], name)] == [
        (["ada"], "nods, then talks", {"seed": "7"}, {"Order no": "12"}),
        (["ada", "31"], "nods", {}, {"Order no": None}),
    ]


def test_a_row_has_the_line_that_an_editor_shows(read):
    assert [row.line for row in read(FILES["german.csv"])] == [4, 5]
    assert [row.line for row in read(xlsx(CSV, first="B3"), "videos.xlsx")] == [4, 5]


def test_options_are_read_as_typed_and_further_cells_stay_unchanged(read):
    (row,) = read("person;prompt;Size;quality;seconds;tag;tag\nada & (Stranger);nods;96 \xd7 64;Fast;1,5;#SALE!;None\n")
    assert row.people == ["ada", None]
    assert row.options == {"size": "96x64", "quality": "fast", "seconds": "1.5"}
    assert row.columns == {"tag": "#SALE!", "tag_": "None"}


def test_an_unquoted_comma_spoils_only_its_row(read):
    first, second = read("person,prompt\nada,nods, then talks\nbruno,nods\n")
    assert "quote cells that hold commas" in first.problem
    assert not second.problem


def test_only_numbered_columns_add_people(read):
    (row,) = read("person,person_id,prompt\nada,17,nods\n")
    assert (row.people, row.columns) == (["ada"], {"person_id": "17"})
    with pytest.raises(ManifestError, match="both 'person' and 'people'"):
        read("person,people,prompt\nada,bruno,nods\n")


def test_a_formula_error_does_not_select_the_default(read):
    (row,) = read("person,prompt,require_verified\nada,nods,#REF!\n")
    assert "#REF! in the column require_verified" in row.problem


def test_hidden_and_struck_rows_are_rejected_but_keep_their_people(read):
    def edit(sheet):
        sheet.row_dimensions[2].hidden = True
        edited(("A3", "font", Font(strike=True)))(sheet)

    assert [(row.people, row.problem) for row in read(xlsx(CSV, edit), "videos.xlsx")] == [
        (["ada"], "the row is hidden in the sheet"),
        (["ada", "31"], "the row is struck out in the sheet"),
    ]


@pytest.mark.parametrize(
    ("content", "message"),
    [("name,prompt\nada,nods\n", "no column 'person'"), ("person,prompt\n", "no video"), (CSV, "more than 1 videos")],
)
def test_an_unusable_table_names_its_cause(read, monkeypatch, content, message):
    monkeypatch.setattr(table, "MAX_VIDEOS", 1)
    with pytest.raises(ManifestError, match=message):
        read(content)


def test_a_table_of_prompts_gives_each_person_a_folder_and_may_not_name_people(read):
    rows = table.expand_prompts(read("prompt,file\nnods,hello\n", reader=table.read_prompts), ["ada", "bruno"])
    assert [row.file for row in rows] == ["ada/hello", "bruno/hello"]
    with pytest.raises(ManifestError, match="give it as --requests"):
        read(CSV, reader=table.read_prompts)

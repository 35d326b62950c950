"""Tests that a manifest, the table of people and photos, is read as it looks in a spreadsheet or is rejected."""

from __future__ import annotations

import bz2
import codecs
import datetime
import gzip
import json
import logging
import re
import uuid
from collections.abc import Callable, Mapping
from dataclasses import asdict
from decimal import Decimal
from pathlib import Path
from typing import Any

import pandas as pd
import pyarrow as pa
import pytest
from openpyxl.styles import Font
from openpyxl.worksheet.worksheet import Worksheet

from magicid.errors import ManifestError
from magicid.people.lists.columns import struck
from magicid.people.manifests import ManifestRow, read_manifest
from tests.people.lists.table_files import (
    edited,
    lines,
    merged,
    ods,
    ods_cells,
    ods_row,
    ods_with_damaged_compression,
    ods_with_zip_encryption,
    parquet,
    partly_struck,
    renamed,
    xlsx,
)

UUID = uuid.UUID(int=7 << 120)

# ---- one manifest in every format ----------------------------------------------------------------------------------

HEADER = "id,owner,photos,consent,priority"
CLEAN = f"{HEADER}\nada,Studio Müller,ada/1.png;ada/2.png,form-1,4\nbob,Café Zoë,bob/1.png;bob/2.png,form-2,0\n"
SEMICOLONS = CLEAN.replace(";", "|").replace(",", ";").replace("|", ",")
RECORDS: list[dict[str, Any]] = [
    {"id": "ada", "owner": "Studio Müller", "photos": ["ada/1.png", "ada/2.png"], "consent": "form-1", "priority": 4},
    {"id": "bob", "owner": "Café Zoë", "photos": ["bob/1.png", "bob/2.png"], "consent": "form-2", "priority": 0},
]
PEOPLE = {person["id"]: {key: value for key, value in person.items() if key != "id" and value} for person in RECORDS}
PHOTOS = "ada/1.png;ada/2.png"


def with_notes(sheet: Worksheet) -> None:
    sheet.insert_rows(1)
    sheet["A1"] = "Customers 2026"
    sheet.parent.create_sheet("Notes", 0)


# case: (file name, content). Each must give `PEOPLE` without a warning.
SPELLINGS: dict[str, tuple[str, bytes | str]] = {
    "clean": ("people.csv", CLEAN),
    "utf-8 with a mark": ("people.csv", codecs.BOM_UTF8 + CLEAN.encode()),
    "utf-16": ("people.csv", CLEAN.encode("utf-16")),
    "utf-16 without a mark": ("people.csv", CLEAN.encode("utf-16-le")),
    "semicolons of Excel": ("people.csv", SEMICOLONS),
    "Excel's sep line": ("people.csv", "sep=;\r\n" + SEMICOLONS.replace("\n", "\r\n")),
    "tabs": ("people.csv", CLEAN.replace(",", "\t")),
    "tabs in utf-16": ("people.txt", CLEAN.replace(",", "\t").encode("utf-16")),
    "lines of an old Mac": ("people.csv", CLEAN.replace("\n", "\r")),
    "index of pandas": ("people.csv", "".join(f"{n or ''},{line}\n" for n, line in enumerate(CLEAN.splitlines()))),
    "trailing commas": ("people.csv", CLEAN.replace("\n", ",,\n")),
    "blank rows": ("people.csv", CLEAN.replace("\n", "\n,,,,\n\n")),
    "semicolons below a title with commas": ("people.csv", f"Photos, consent\n{SEMICOLONS}"),
    "title above": ("people.csv", f"Customers 2026,,,,\n,,,,\n{CLEAN}"),
    "header again": ("people.csv", f"{CLEAN}{HEADER}\n"),
    "names in capitals": ("people.csv", CLEAN.replace(HEADER, "ID, Owner ,Photos,CONSENT,Priority")),
    "decimal priorities": ("people.csv", CLEAN.replace(",4\n", ",4.0\n")),
    "priorities with exponents": ("people.csv", CLEAN.replace(",4\n", ",4E+00\n").replace(",0\n", ",0.00E+00\n")),
    "photos separated by commas": ("people.csv", CLEAN.replace(PHOTOS, '"ada/1.png, ada/2.png"')),
    "photos separated by lines": ("people.csv", CLEAN.replace(PHOTOS, '"ada/1.png\nada/2.png"')),
    "photos as Python lists": ("people.csv", CLEAN.replace(PHOTOS, "\"['ada/1.png', 'ada/2.png']\"")),
    "photos as numpy lists": ("people.csv", CLEAN.replace(PHOTOS, "['ada/1.png' 'ada/2.png']")),
    "Windows' slashes": ("people.csv", CLEAN.replace("/", "\\")),
    "last cells left out": ("people.csv", CLEAN.replace(",0\n", "\n")),
    "compressed": ("people.csv.gz", gzip.compress(CLEAN.encode(), mtime=0)),
    "compressed lines": ("people.jsonl.bz2", bz2.compress(lines(*RECORDS).encode())),
    "an array": ("people.json", json.dumps(RECORDS)),
    "an array in lines": ("people.json", json.dumps(RECORDS, indent=2)),
    "an array with a name": ("people.json", json.dumps({"people": RECORDS}, indent=1)),
    "columns of pandas": ("people.json", pd.DataFrame(RECORDS).to_json()),
    "lines called json": ("people.json", lines(*RECORDS)),
    "lines": ("people.ndjson", lines(*RECORDS)),
    "an array called lines": ("people.jsonl", json.dumps(RECORDS)),
    "parquet": ("people.parquet", parquet(pa.Table.from_pylist(RECORDS))),
    "parquet with an index": ("people.pq", parquet(pa.Table.from_pandas(pd.DataFrame(RECORDS, index=[3, 5])))),
    "a workbook with a title and notes": ("people.xlsx", xlsx(CLEAN, with_notes)),
    "a workbook of LibreOffice": ("people.ods", ods(*(line.replace(",", "|") for line in CLEAN.splitlines()))),
}  # fmt: skip

# ---- formatted, ambiguous and invalid tables ----------------------- -----------------------------------------------

ROWS = "id,photos,consent\nada,1.png,form-1\nbob,2.png,form-2\n"
ADA, BOB = {"photos": ["1.png"], "consent": "form-1"}, {"photos": ["2.png"], "consent": "form-2"}
MERGED = "id,consent,photo\nada,form-1,1.png\n,,2.png\n,,3.png\nbob,,4.png\n"
MERGED_PEOPLE = {"ada": {"photos": ["1.png", "2.png", "3.png"], "consent": "form-1"}, "bob": {"photos": ["4.png"]}}
ZEROS, FAILED = (
    f"<table:table-row>{ods_cells(before)}{ods_cells(text, more)}{ods_cells('1.png')}</table:table-row>"
    for before, text, more in (
        ("x", "0007", ' office:value-type="float" office:value="7"'),
        ("ada", "#REF!", ' office:value-type="string" office:string-value=""'),
    )
)
STRUCK_RUN = "<r><t>1.png;</t></r><r><rPr><strike/></rPr><t>2.png</t></r>"
STRUCK = Font(strike=True)
STRUCK_ODS = "".join(
    f'<style:style style:name="{name}" style:family="{family}">'
    '<style:text-properties style:text-line-through-style="solid"/></style:style>'
    for name, family in (("out", "table-cell"), ("letters", "text"))
)


def second_sheet(title: str, state: str, first: str = "id") -> Callable[[Worksheet], None]:
    """Return an edit that copies the sheet with eve in place of ada, and sets the original's first header."""

    def edit(sheet: Worksheet) -> None:
        other = sheet.parent.copy_worksheet(sheet)
        other.title = title
        other.sheet_state = state
        other["A2"] = "eve"
        sheet["A1"] = first

    return edit


HIDDEN_ROW = xlsx(ROWS, lambda sheet: setattr(sheet.row_dimensions[2], "hidden", True))
HIDDEN_COLUMN = xlsx(
    "id,photo 1,photo 2\nada,1.png,2.png\n", lambda sheet: setattr(sheet.column_dimensions["B"], "hidden", True)
)
HIDDEN_CONSENT = xlsx(ROWS, lambda sheet: setattr(sheet.column_dimensions["C"], "hidden", True))
HIDDEN = {"ada": "row 1: the row is hidden in the sheet", "bob": BOB}
OUT = {"ada": {"photos": [], "consent": struck("form-1")}, "bob": BOB}

Expected = Mapping[str, Mapping[str, Any] | str] | str
"""Each id's expected fields or rejection message, or else the error that the whole manifest raises."""

# case: (file name, content, expected result, part of the only log message or "")
WORKBOOKS: dict[str, tuple[str, bytes, Expected, str]] = {
    "merged cells": ("p.xlsx", xlsx(MERGED, merged("A2:A4", "B2:B4")), MERGED_PEOPLE, ""),
    "merged cells elsewhere": ("p.xlsx", xlsx(MERGED, merged("C6:C8", "D6:D8"), "C5"), MERGED_PEOPLE, ""),
    "a header over several columns": (
        "p.xlsx", xlsx("People,,,\nid,photos,,\nada,1.png,2.png,3.png\n", merged("A1:D1", "B2:D2", "G3:H9")),
        {"ada": {"photos": ["1.png", "2.png", "3.png"]}}, "",
    ),
    "a hidden sheet is none of several": (
        "p.xlsx", xlsx(ROWS, second_sheet("Old", "hidden")), {"ada": ADA, "bob": BOB}, "",
    ),
    "the only sheet is hidden": (
        "p.xlsx", xlsx(ROWS, second_sheet("Old", "hidden", "name")), {"eve": ADA, "bob": BOB},
        "the sheet 'Old', which has the people, is hidden",
    ),
    "several sheets": (
        "p.xlsx", xlsx(ROWS, second_sheet("Old", "visible")), "people on several sheets: 'Sheet', 'Old'", "",
    ),
    "a hidden row": ("p.xlsx", HIDDEN_ROW, HIDDEN, ""),
    "a hidden row, parts with other names": (
        "p.xlsx", renamed(HIDDEN_ROW, "workbook.xml", "workbook22.xml"), HIDDEN, "",
    ),
    "a hidden row, parts with backslashes": ("p.xlsx", renamed(HIDDEN_ROW, "/", "\\"), HIDDEN, ""),
    "a hidden row of LibreOffice": (
        "p.ods",
        ods("id|photos|consent", ods_row("ada|1.png|form-1", ' table:visibility="filter"'), "bob|2.png|form-2"),
        HIDDEN, "",
    ),
    "a hidden column": (
        "p.xlsx", HIDDEN_COLUMN, {"ada": {"photos": ["2.png"]}}, "ignored columns: '(hidden) photo 1'",
    ),
    "a hidden column of LibreOffice": (
        "p.ods",
        ods(
            '<table:table-column/><table:table-column table:visibility="collapse"/>',
            "id|photo 1|photo 2", "ada|1.png|2.png",
        ),
        {"ada": {"photos": ["2.png"]}}, "ignored columns: '(hidden) photo 1'",
    ),
    "a hidden consent counts": ("p.xlsx", HIDDEN_CONSENT, {"ada": ADA, "bob": BOB}, ""),
    "a no in a hidden row": (
        "p.xlsx", xlsx(f"{ROWS}bob,3.png,no\n", lambda sheet: setattr(sheet.row_dimensions[4], "hidden", True)),
        {"ada": ADA, "bob": {**BOB, "consent": "no"}}, "",
    ),
    "a struck row": ("p.xlsx", xlsx(ROWS, edited(*((cell, "font", STRUCK) for cell in ("A2", "B2", "C2")))), OUT, ""),
    "a struck row of LibreOffice": (
        "p.ods",
        ods(
            "id|photos|consent", ods_row("ada|1.png|form-1", cell=' table:style-name="out"'), "bob|2.png|form-2",
            styles=STRUCK_ODS,
        ),
        OUT, "",
    ),
    "a struck photo": (
        "p.xlsx", xlsx(ROWS, edited(("B2", "value", partly_struck("1.png;", "old.png")))), {"ada": ADA, "bob": BOB},
        "ignored values: struck-out text in photos of ada",
    ),
    "a struck photo of Excel itself": (
        "p.xlsx", renamed(xlsx("id,photos\nada,1.png;2.png\n"), "<t>1.png;2.png</t>", STRUCK_RUN),
        {"ada": {"photos": ["1.png"]}}, "ignored values: struck-out text in photos of ada",
    ),
    "a struck photo of LibreOffice": (
        "p.ods",
        ods(
            "id|photos|consent", 'ada|1.png;<text:span text:style-name="letters">old.png</text:span>|form-1',
            styles=STRUCK_ODS,
        ),
        {"ada": ADA}, "ignored values: struck-out text in photos of ada",
    ),
    "a struck consent": (
        "p.xlsx", xlsx(ROWS, edited(("C2", "value", partly_struck("", "form-1")), ("C3", "font", STRUCK))),
        {"ada": {**ADA, "consent": struck("form-1")}, "bob": {**BOB, "consent": struck("form-2")}}, "",
    ),
    "a formula that failed": (
        "p.xlsx", xlsx("id,photos,owner\nada,1.png,#REF!\nbob,2.png,x\n", edited(("C2", "data_type", "e"))),
        {"ada": {"photos": ["1.png"]}, "bob": {"photos": ["2.png"], "owner": "x"}},
        "ignored values: #REF! in owner of ada",
    ),
    "a formula of LibreOffice that failed": (
        "p.ods",
        ods("id|owner|photos", FAILED),
        {"ada": {"photos": ["1.png"]}}, "ignored values: #REF! in owner of ada",
    ),
    "a formula that was never calculated": (
        "p.xlsx", xlsx('id,photos,class_word\nada,1.png,"=IF(1=1,""woman"",""man"")"\n'),
        {"ada": {"photos": ["1.png"]}}, "ignored values: #NEVER-CALCULATED! in class_word of ada",
    ),
    "ids with zeros": (
        "p.xlsx",
        xlsx(
            "id,photos\n7,1.png\n8,2.png\n", edited(("A2", "number_format", "0000"), ("A3", "number_format", '"K-"00'))
        ),
        {"0007": {"photos": ["1.png"]}, "K-08": {"photos": ["2.png"]}}, "",
    ),
    "ids with zeros of LibreOffice": (
        "p.ods",
        ods("owner|id|photos", ZEROS),
        {"0007": {"photos": ["1.png"], "owner": "x"}}, "",
    ),
    "an id that became a date": (
        "p.xlsx",
        xlsx("id,photos\nx,1.png\n", edited(("A2", "value", datetime.date(2026, 3, 1)))),
        {"2026-03-01": "id 2026-03-01 was converted to a date by a spreadsheet; format the column as text"}, "",
    ),
    "a password of Excel": (
        "p.xlsx", b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1" + bytes(600) + "EncryptedPackage".encode("utf-16-le"),
        "is protected by a password", "",
    ),
    "a password of LibreOffice": ("p.ods", ods(packed="<manifest:encryption-data/>"), "is protected by a password", ""),
    "half a workbook": ("p.xlsx", b"PK\x03\x04", "is not a valid workbook", ""),
    "a password of the zip archive": ("p.ods", ods_with_zip_encryption(), "is protected by a password", ""),
    "a workbook with damaged compression": ("p.ods", ods_with_damaged_compression(), "is not a valid workbook", ""),
}  # fmt: skip


def csv_of(columns: str, *rows: str) -> tuple[str, str]:
    return "p.csv", "".join(f"{row}\n" for row in (f"id,photos,{columns}".strip(","), *rows))


ONE = {"ada": {"photos": ["1.png"]}}
# case: ((file name, content), expected result, part of the only log message or "")
TEXTS: dict[str, tuple[tuple[str, bytes | str], Expected, str]] = {
    **{
        f"an empty cell as {nothing}": (
            csv_of("owner,class_word,priority,deadline,captions,recipe.hpo.beta", "ada,1.png" + 6 * f",{nothing}"),
            ONE, ""
        )
        for nothing in ("", "nan", "NULL", "None", "\\N", "<NA>")
    },
    "formulas that failed": (
        csv_of("owner,captions", "ada,1.png;2.png,#REF!,#VALUE!;#VALUE!", "bob,2.png,#NV,#N/A", "cy,3.png,Err:502,"),
        {"ada": {"photos": ["1.png", "2.png"]}, "bob": {"photos": ["2.png"]}, "cy": {"photos": ["3.png"]}},
        "ignored values: #REF! in owner of ada, #VALUE! in captions of ada, #NV in owner of bob, "
        "#N/A in captions of bob",
    ),
    "names that look like null values": (
        csv_of("consent", "null,None,form-1"), {"null": {"photos": ["None"], "consent": "form-1"}}, "",
    ),
    "a Japanese keyboard": (
        csv_of("class_word", "ada,1.png,ｗｏｍａｎ"), {"ada": {"photos": ["1.png"], "class_word": "woman"}}, "",
    ),
    "class words in other capitals": (
        csv_of("class_word", "ada,1.png,Woman", "bea,1.png,woman"),
        {"ada": {"photos": ["1.png"], "class_word": "Woman"}, "bea": {"photos": ["1.png"], "class_word": "woman"}},
        "'Woman' and 'woman' are treated as different class words",
    ),
    "a photo a row": (
        csv_of("owner,caption", "ada,1.png,x,at sea", "bob,9.png,x,", "ada,2.png,x,", "ada,3.png,,at home; asleep"),
        {"ada": {"owner": "x", "photos": ["1.png", "2.png", "3.png"], "captions": ["at sea", "", "at home; asleep"]},
         "bob": {"owner": "x", "photos": ["9.png"]}}, "",
    ),
    "a person of two owners": (
        csv_of("owner", "ada,1.png,x", "ada,2.png,y"),
        {"ada": "row 2: id 'ada' has owner 'x' in an earlier row, but 'y' here"}, "",
    ),
    **{
        f"photos in columns {names}": (
            ("p.csv", f"id,{names}\nada,1.png,,3.png\n"), {"ada": {"photos": ["1.png", "3.png"]}}, "",
        )
        for names in ("photos,photos,photos", "photo 1,photo 2,photo 3", "photos,photos.1,photos.2")
    },
    "other columns": (
        csv_of("email,notes", "ada,1.png,a@x.example,VIP"), ONE, "p.csv: ignored columns: 'email', 'notes'",
    ),
    "Windows-1252": (("people.csv", CLEAN.encode("cp1252")), PEOPLE, "is read as Windows-1252"),
    "a short last line without an end": (
        ("p.csv", ROWS.removesuffix(",form-2\n")), {"ada": ADA, "bob": {"photos": ["2.png"]}}, "the last line is short",
    ),
    "a line separator in JSON": (
        ("p.jsonl", '{"id": "ada", "photos": ["1.png"], "owner": "a\u2028b"}\n'),
        {"ada": {"photos": ["1.png"], "owner": "a\u2028b"}}, "",
    ),
    "captions with invisible characters": (
        ("p.jsonl", lines({"id": "ada", "photos": ["1", "2"], "captions": ["a\xa0man", "\x1b[31mat\0 sea\x1b[0m"]})),
        {"ada": {"photos": ["1", "2"], "captions": ["a man", "at sea"]}}, "",
    ),
    "values of databases": (
        ("p.parquet", parquet({
            "id": [1.0, 2.0], "photos": [["1.png"], ["2.png"]], "owner": [17, 18],
            "consent": [datetime.date(2026, 1, 3), datetime.date(2026, 1, 4)], "priority": [Decimal("4"), None],
            "__index_level_0__": [0, 1],
        })),
        {"1": {"photos": ["1.png"], "owner": "17", "consent": "2026-01-03", "priority": 4},
         "2": {"photos": ["2.png"], "owner": "18", "consent": "2026-01-04"}}, "",
    ),
    "bytes, UUIDs and infinity of databases": (
        ("p.parquet", parquet({
            "id": pa.array([UUID.bytes], pa.uuid()), "photos": [b"1.png"], "consent": [b"form-1"],
            "until": pa.array([2**31 - 1], pa.int32()).cast(pa.date32()), "recipe.hpo.beta": [5.0],
        })),
        {str(UUID): {**ADA, "overrides": {"hpo.beta": "5.0"}}}, "ignored columns: 'until'",
    ),
    "an id with decimals": (csv_of("", "7.0,1.png"), {"7": {"photos": ["1.png"]}}, ""),
    "captions in brackets": (
        csv_of("captions", 'ada,1.png;2.png,"[""at sea; asleep"", ""at home""]"'),
        {"ada": {"photos": ["1.png", "2.png"], "captions": ["at sea; asleep", "at home"]}}, "",
    ),
    "an id that lost digits": (
        ("p.parquet", parquet({"id": [1234567890123456789.0], "photos": ["1.png"]})),
        {"1.2345678901234568e+18": "lost its last digits in a spreadsheet; format the column as text"},
        "",
    ),
    "an id cut by Excel": (
        csv_of("", "1.23457E+11,1.png"),
        {"1.23457E+11": "was rounded by a spreadsheet; format the column as text"}, "",
    ),
    **{
        f"the date {day} in place of an id": (
            csv_of("", f"{day},1.png"),
            {day: "was converted to a date by a spreadsheet; format the column as text"}, ""
        )
        for day in ("02-Sep", "1-Mar", "Mar-45")
    },
    "ids with months": (csv_of("", "Jan-12,1.png"), {"Jan-12": {"photos": ["1.png"]}}, ""),
    "a name as id": (
        csv_of("", "Anna Müller,1.png"), {"Anna Müller": "starting with a letter or digit, such as 'Anna-Muller'"}, "",
    ),
    "no photos": (csv_of("", "ada,"), {"ada": "it has no photos"}, ""),
    "one or several photos": (
        csv_of("", "ada,x/1|x/2"), {"ada": "row 1: photos 'x/1|x/2' may be one photo or several"}, "",
    ),
    "one or a thousand": (csv_of("priority", "ada,1.png,1.000"), {"ada": "priority '1.000' is not a whole number"}, ""),
    **{
        f"{number} in a recipe": (
            csv_of("recipe.hpo.beta", f'ada,1.png,"{number}"'), {"ada": f"the override 'hpo.beta' {number!r} may be"},
            ""
        )
        for number in ("1.500", "1,500", "12.000,00")
    },
    "a decimal comma in a recipe": (
        csv_of("recipe.hpo.beta", 'ada,1.png,"12,5"'),
        {"ada": {"photos": ["1.png"], "overrides": {"hpo.beta": "12.5"}}}, "",
    ),
    "a small number in a recipe": (
        csv_of("recipe.hpo.beta", "ada,1.png,0.125"),
        {"ada": {"photos": ["1.png"], "overrides": {"hpo.beta": "0.125"}}}, "",
    ),
    "a decimal number of a program": (
        ("p.jsonl", lines({"id": "ada", "photos": ["1.png"], "recipe.hpo.beta": 1.234})),
        {"ada": {"photos": ["1.png"], "overrides": {"hpo.beta": "1.234"}}}, "",
    ),
    "a number cut by Excel": (
        csv_of("priority", "ada,1.png,1.2E+06"), {"ada": "priority '1.2E+06' is not a whole number"}, "",
    ),
    "no time": (csv_of("deadline", "ada,1.png,soon"), {"ada": "deadline 'soon' is not a time"}, ""),
    "March or May": (
        csv_of("deadline", "ada,1.png,05/03/2027"), {"ada": "'05/03/2027' could be 5 March 2027 or 3 May 2027"}, "",
    ),
    "an archive": (("p.zip", b"PK\x03\x04"), "is an archive, which is not supported — unpack it", ""),
    "Numbers": (("p.numbers", b"PK\x03\x04"), "an Apple Numbers document, which is not supported — export it", ""),
    "a web page": (("p.xls", b"<html><table>"), "is a web page or XML, not a table", ""),
    "half of a compressed file": (
        ("p.csv.gz", gzip.compress(b"id,photos\n" * 99, mtime=0)[:-9]), "is not a valid compressed file", "",
    ),
    "DOS": (("p.csv", "id,photos,owner\nada,1.png,Müller\n".encode("cp850")), "line 2 has an unknown encoding", ""),
    "an old Mac": (("p.csv", "id,photos\nzoe,Zoë/1.png".encode("mac-roman")), "is not UTF-8", ""),
    "Russian": (("p.csv", "id,photos,owner\nada,1.png,Анна\n".encode("cp1251")), "line 2 has an unknown encoding", ""),
    "half of UTF-16": (("p.txt", "id,photos\nada,1.png\n".encode("utf-16")[:-1]), "is not valid UTF-16 text", ""),
    "a cut quote": (csv_of("", 'ada,"1.png'), "is not CSV", ""),
    "more cells than columns": (
        csv_of("", "ada,1.png,2.png"), "line 2 has more cells than the header", "",
    ),
    "a column twice": (csv_of("owner,Owner", "ada,1.png,x,y"), "has the column 'owner' more than once", ""),
    "a key twice": (("p.jsonl", '{"id": "ada", "id": "bob", "photos": ["1.png"]}\n'), "'id' appears twice", ""),
    "half a line of JSON": (
        ("p.jsonl", lines({"id": "ada", "photos": ["1"]}) + '{"id": "bob", "pho'), "line 2 is not JSON", "",
    ),
    "JSON of something else": (("p.jsonl", "[1]\n"), "row 1 is not a JSON object", ""),
    "half of Parquet": (("p.parquet", parquet({"id": ["ada"]})[:-20]), "is not a valid Parquet file", ""),
    "another language": (("p.csv", "id,Fotos\nada,1.png\n"), "no column 'photos' — it has 'id', 'Fotos'", ""),
    "nothing": (("p.jsonl", ""), "names no identity", ""),
    "a header alone": (csv_of(""), "names no identity", ""),
}  # fmt: skip
CASES = {name: (*file, expected, warning) for name, (file, expected, warning) in TEXTS.items()} | WORKBOOKS


def columns(row: ManifestRow, folder: Path) -> dict[str, Any]:
    """Return a row's non-default fields, with photo paths relative to the manifest."""
    defaults = asdict(ManifestRow(row.id, []))
    actual = {name: value for name, value in asdict(row).items() if value != defaults[name]}
    return {**actual, "photos": [photo.removeprefix(f"{folder}/") for photo in row.photos]}


@pytest.mark.parametrize("case", [*SPELLINGS, *CASES])
def test_a_table_is_read_as_it_looks(tmp_path: Path, caplog: pytest.LogCaptureFixture, case: str) -> None:
    name, data, expected, warning = CASES[case] if case in CASES else (*SPELLINGS[case], PEOPLE, "")
    (tmp_path / name).write_bytes(data if isinstance(data, bytes) else data.encode())
    caplog.set_level(logging.INFO)
    if isinstance(expected, str):
        with pytest.raises(ManifestError, match=re.escape(name)) as caught:
            read_manifest(str(tmp_path / name))
        assert expected in str(caught.value)
        return
    rows, rejected = read_manifest(str(tmp_path / name))
    actual: dict[str, Any] = {row.id: columns(row, tmp_path) for row in rows}
    actual |= {item.name: f"{item.problem}; {item.action}" for item in rejected}
    for person, problem in expected.items():
        if isinstance(problem, str) and problem in actual[person]:
            actual[person] = problem
    assert actual == expected
    assert len(caplog.messages) == bool(warning)
    assert warning in "".join(caplog.messages)

"""The calls with which version 0.1.0 read identity manifests and captions still work."""

import io

import openpyxl
import pytest
from magicid.people_lists import columns, limits, sidecars, text, workbooks

from magicid.errors import ManifestError


def test_a_header_is_recognised():
    assert columns.is_header(["id", "photos", 3])
    assert not columns.is_header(["ada", "ada.jpg"])


def test_text_is_decoded_from_bytes_or_a_stream():
    data = "Zoë".encode("utf-16")
    assert text.decode(data, "people.csv") == "Zoë"
    assert text.open_text(io.BytesIO(data), "people.csv").read() == "Zoë"
    assert text.open_text(stream=io.BytesIO(data), shown="people.csv").read() == "Zoë"


def test_only_line_ends_outside_quotes_count_as_rows():
    line_ends = "\n" * 2 * limits.MOST_ROWS
    quoted = io.StringIO(f'"{line_ends}"')
    limits.check_lines(quoted, "people.csv", '"')
    assert quoted.tell() == 0
    with pytest.raises(ManifestError):
        limits.check_lines(io.StringIO(line_ends), "people.csv", '"')


def test_a_sheet_is_read_with_the_file_s_name():
    book = openpyxl.Workbook()
    book.active.append(["id", "photos"])
    book.active.append(["ada", "ada.jpg"])
    file = io.BytesIO()
    book.save(file)
    rows = workbooks.read_sheet(file.getvalue(), "people.xlsx")
    assert [list(cells) for _, cells, _ in rows] == [["id", "photos"], ["ada", "ada.jpg"]]


def test_captions_are_listed_by_the_photos_exact_locations(tmp_path):
    photo = str(tmp_path / "Ada.JPG")
    (tmp_path / "metadata.csv").write_text("file_name,text\nAda.JPG,a person in a park\n")
    listed = sidecars.metadata(str(tmp_path / "metadata.csv"))
    assert listed == {photo: "a person in a park"}
    assert sidecars.captions([photo], [], listed=listed) == ["a person in a park"]

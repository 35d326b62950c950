"""In a batch's table, a placeholder such as `{first_name}` in a prompt or file name takes the value of that column.

The value is never read as a further placeholder or as a path. `{class_word}` is built in: it is the noun for the
person, here "person". `campaign.generate` runs the batch job on CSV rows, and `campaign.made` lists the prompts that
its fake model received.
"""

import pytest

from magicid.videos._batch import table
from magicid.videos._batch.placeholders import Placeholders
from tests.people.lists.table_files import xlsx


def filled(prompt, value, file=""):
    row = table.Row(2, ["ada@prod"], prompt, file, columns={"First Name": value})
    return Placeholders([row]).fill(row)


@pytest.mark.parametrize(
    "spelling",
    [
        *("{first_name}", "{{ First Name }}", "{{{first-name}}}", "${first_name}", "«First_Name»", "<<First Name>>"),
        *("[[first name]]", "*|FIRST_NAME|*", "%%first_name%%", r'{ MERGEFIELD "First Name" \* MERGEFORMAT }'),
    ],
)
def test_the_spellings_of_mail_merges_are_accepted(spelling):
    row = filled(f"greets {spelling}!", "Zoë", f"{{person}}/{spelling}")
    assert (row.prompt, row.file) == ("greets Zoë!", "ada/Zoë")


def test_a_price_keeps_its_dollar_sign():
    assert filled("holds ${first_name}", "20").prompt == "holds $20"
    assert filled("nods", "1042", "${first_name}").file == "1042"


@pytest.mark.parametrize("value", [None, "#N/A", "NaN", "Z\u0336o\u0336", ".."])
def test_a_cell_without_a_usable_value_rejects_the_row(value):
    assert "{first_name} has no value" in filled("nods", value, "{first_name}/a").problem


def test_a_hidden_column_fills_placeholders_but_is_not_copied(tmp_path):
    def hide(sheet):
        sheet.column_dimensions["C"].hidden = True

    (tmp_path / "videos.xlsx").write_bytes(
        xlsx("person,prompt,place,negative prompt\nada,{place},snow,no {place}\n", hide)
    )
    rows = table.read_requests(str(tmp_path / "videos.xlsx"))
    row = Placeholders(rows).fill(rows[0])
    assert (row.prompt, row.options, row.columns) == ("snow", {"negative_prompt": "no snow"}, {})


def test_values_reach_the_model_and_the_file_name_as_text(campaign, capsys):
    videos = campaign.generate(
        "ada,{class_word} {place},to/{n},../A/B,{n}{class_word}",
        "ada,in the {plaec},typo,Bo,snow",
        "ada,in the {place},empty,Cy,",
        header="person,prompt,file,n,place",
    )
    assert campaign.made == ["person {n}{class_word}", "in the {plaec}"]
    assert campaign.files() == ["to/-A-B.mp4", "typo.mp4"]
    assert videos[2].status == "invalid"
    assert "line 3: {plaec} names no column" in capsys.readouterr().out

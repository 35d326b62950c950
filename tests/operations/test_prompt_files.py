"""Prompts from a user's file: the formats that people save, the errors, and the way into a run."""

import gzip
import json
from pathlib import Path

import pytest

from magicid import recipe, storage
from magicid.clips.prompts import with_splits
from magicid.errors import RecipeError
from magicid.operations import prompt_files, run_prompts
from magicid.runs.directory import Run
from magicid.schema import Prompt

FIRST, SECOND, THIRD = TEXTS = ["a {class_word} nods, smiling", "a {class_word} in a café", "a {class_word} jumps"]
LINES = "\n".join(TEXTS) + "\n"
EXAMPLE = Path(__file__).parents[2] / "examples" / "prompts.txt"


def recipe_with(location, content, **overrides):
    storage.write_bytes(str(location), content.encode() if isinstance(content, str) else content)
    counts = {"prompts.training": 2, "prompts.heldout": 1}
    return recipe.load("demo", {"prompts.file": str(location), **counts, **overrides})


SAVED_FILES = {
    "clean.txt": LINES,
    "no-extension": LINES,
    "notepad.TXT": LINES.replace("\n", " \r\n\r\n").encode("utf-8-sig"),
    "powershell.txt": LINES.encode("utf-16"),
    "ansi.txt": LINES.encode("cp1252"),
    "decomposed.txt": LINES.replace("é", "e\u0301").replace(" ", "\xa0"),
    "list.txt": f"# Ours\n1. {FIRST}\n2) {SECOND}\n- {THIRD}",
    "nouns.txt": LINES.replace("{class_word}", "woman"),
    "template.txt": LINES.replace("{class_word}", "{{person}}"),
    "options.txt": LINES.replace("\n", " --w 832 --n blurry man\n"),
    "seeds.txt": f"{FIRST} --d 1\n{FIRST} --d 2\n{SECOND}\n{THIRD}",
    "excel.txt": f'"{FIRST}"\n{SECOND}\n{THIRD}\n',
    "excel-table.txt": f'Prompt\tNote\n"{FIRST}"\tgood\n{SECOND}\n{THIRD}\n',
    "quoted.csv": f'prompt\n"{FIRST}"\n{SECOND}\n{THIRD}\n',
    "unquoted.csv": f"Prompts\n{LINES}",
    "title.csv": f"Our prompts;\n\nPrompt;Split\n{THIRD};Held out\n{FIRST};train\n;\n{SECOND};\n",
    "lines.jsonl": "".join(json.dumps({"id": 1, "prompt": text}) + "\n" for text in TEXTS),
    "packed.csv.gz": gzip.compress(f"prompt\n{LINES}".encode()),
}


@pytest.mark.parametrize("name", SAVED_FILES)
def test_a_file_as_people_save_it_gives_the_same_prompts(tmp_path, name):
    prompts = run_prompts.new_prompts(None, recipe_with(tmp_path / name, SAVED_FILES[name]))
    assert [(p.text, p.split) for p in prompts] == [(FIRST, "training"), (SECOND, "training"), (THIRD, "heldout")]


def test_the_example_fits_the_demo():
    settings = recipe.load("demo", {"prompts.file": str(EXAMPLE), "prompts.heldout": 4})
    assert [p.split for p in run_prompts.new_prompts(None, settings)] == ["training"] * 10 + ["heldout"] * 4


def test_a_bucket_is_read_and_unused_prompts_are_reported(tmp_path, caplog):
    settings = recipe_with(f"memory://{tmp_path.name}/prompts.txt", LINES + "a man talks")
    assert [p.text for p in run_prompts.new_prompts(None, settings)] == TEXTS
    assert "uses 3 of its 4 prompts" in caplog.text


@pytest.mark.parametrize(
    ("name", "content", "problem"),
    [
        ("p.txt", LINES + "\nfirst-person view\nA man jumps.", "line 5 .* lacks the person; line 6 .* repeats line 3"),
        ("p.txt", "a man and a woman dance", "line 1 .* names a person more than once"),
        ("p.txt", "a man" + " nods" * 50 + "\n" + LINES, r"line 1 .* has \d+ tokens, of which the video model reads"),
        ("p.txt", f"{FIRST}\n{SECOND}", "too few prompts: prompts.heldout = 1, but only 0 of its 2"),
        ("p.txt", "", "too few prompts: prompts.training = 2"),
        ("p.txt", "a dog\n" * 13, "line 10 .* and 3 more"),
        ("p.csv", f"prompt,split\n{THIRD},later\n", "row 1 .* has the split 'later'"),
        ("p.csv", LINES, "has no column 'prompt'"),
        ("p.jsonl", '{"prompt": ["a man"]}', "row 1: the prompt is not a text"),
        ("p.jsonl", '"a man jumps"', "row 1 is not a JSON object.*for each prompt"),
    ],
)
def test_a_fault_is_reported_with_its_position(tmp_path, name, content, problem):
    with pytest.raises(RecipeError, match=problem):
        run_prompts.new_prompts(None, recipe_with(tmp_path / name, content))


def test_problems_are_merged_and_the_file_stays_accepted(tmp_path, caplog):
    lines = "a man nods his head --d 1\na man nods his head --d 2\na man jumps"
    settings = recipe_with(tmp_path / "p.txt", lines, **{"backbone.path": "absent"})
    assert len({prompt.text for prompt in run_prompts.new_prompts(None, settings)}) == 3
    removed, pronouns, kept = caplog.messages
    assert removed.endswith("line 1 has another tool's options; they are removed")
    assert "line 1 (also line 2) has a pronoun that does not fit every person; write 'the'" in pronouns
    assert kept.endswith("line 2 has another tool's options; remove them")
    assert run_prompts.file_warnings(settings) == caplog.messages


def test_prompts_that_were_stored_without_corrections_do_not_look_changed(tmp_path):
    texts = [f"{text} --d 1" for text in TEXTS]
    run = Run(str(tmp_path / "run"))
    warnings = []
    settings = recipe_with(tmp_path / "p.txt", "\n".join(texts), **{"backbone.path": "absent"})
    run.write("prompts.parquet", with_splits(texts, settings.prompts), Prompt)
    run_prompts.warn_if_changed(run, settings, warnings.append)
    assert warnings == []


def test_a_missing_or_huge_file_and_a_second_source_are_rejected(tmp_path):
    with pytest.raises(RecipeError, match=r"cannot read prompts\.file"):
        prompt_files.read_file(str(tmp_path / "missing.txt"))
    with pytest.raises(RecipeError, match="more than 10 MB"):
        run_prompts.new_prompts(None, recipe_with(tmp_path / "huge.txt", b" " * (10**7 + 1)))
    with pytest.raises(RecipeError, match="exclude each other"):
        recipe_with(tmp_path / "p.txt", LINES, **{"prompts.source": "openai"})


def test_a_run_reads_the_upload_and_then_needs_no_file(tmp_path):
    file = tmp_path / "prompts.txt"
    run = Run(str(tmp_path / "run"))
    warnings = []
    settings = recipe_with(file, LINES)
    run_prompts.upload(run, str(file), settings)
    file.unlink()
    prompts = run_prompts.new_prompts(run, settings)
    assert [p.text for p in prompts] == TEXTS
    run.write("prompts.parquet", prompts, Prompt)
    run_prompts.warn_if_changed(run, settings, warnings.append)
    run_prompts.remove_upload(run, settings)
    assert not (tmp_path / "run" / "sent_prompts").exists()

    run_prompts.upload(run, str(file), settings)
    run_prompts.remove_upload(run, settings)
    run_prompts.warn_if_changed(run, settings, warnings.append)
    assert run_prompts.new_prompts(run, settings) == warnings == []

    file.write_text(LINES.replace("jumps", "talks"), "utf-8")
    run_prompts.warn_if_changed(run, settings, warnings.append)
    assert "keeps the prompts that it started with" in warnings[0]

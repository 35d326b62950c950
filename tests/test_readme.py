"""A newcomer can follow the README from top to bottom."""

import re
import shlex
from pathlib import Path

import pytest

from tests.serve.documented import code_blocks

ROOT = Path(__file__).parent.parent
README = (ROOT / "README.md").read_text()
COMMANDS = [
    shlex.split(line, comments=True) for block in code_blocks(README) for line in block.replace("\\\n", "").splitlines()
]
PROSE = re.sub(r"```.*?```|<[^>]+>|\]\([^)]+\)|[][]", "", README, flags=re.S)


def test_a_fresh_shell_has_only_make_until_the_environment_is_installed_and_activated():
    activation = COMMANDS.index(["source", ".venv/bin/activate"])
    assert COMMANDS[:activation] == [["make", "demo"], ["make", "serve"]]
    assert README.index("bin/activate") < README.index("```python")
    assert {command[0] for command in COMMANDS[activation + 1 :]} == {"make", "magicid", "ray", "export"}


def test_every_file_that_a_command_reads_was_introduced_before():
    files = {word for command in COMMANDS for word in command if re.search(r"\.(csv|jsonl|yaml|toml|sbatch)$", word)}
    assert files == {"people.csv", "$PWD/runs/examples/demo.jsonl"}
    assert README.index("`people.csv`") < README.index("```csv") < README.index("--identities people.csv")
    assert README.index("magicid examples runs/examples") < README.index("runs/examples/demo.jsonl")


def test_no_command_has_a_placeholder():
    placeholder = re.compile(r"\.\.\.|(?<![$\w])[A-Z]{3,}(?![\w=])")
    assert [word for command in COMMANDS for word in command if placeholder.search(word)] == []


@pytest.mark.parametrize(
    ("term", "explanation"),
    [
        ("SFT", "supervised fine-tuning (SFT)"),
        ("HPO", "Hybrid Preference Optimization (HPO)"),
        ("recipe", "A *recipe* holds"),
        ("manifest", "a *manifest*"),
        ("fast", "A *fast* video takes"),
        ("distillation", "a distillation LoRA, which"),
        ("face-identity", "face-identity loss, which"),
        ("paper", "the paper MagicID"),
        ("verified", '"Verified" is the share'),
    ],
)
def test_a_term_is_explained_where_it_first_appears(term, explanation):
    start = PROSE.index(explanation)
    assert start <= PROSE.lower().index(term.lower()) < start + len(explanation)


def test_the_costs_are_those_of_the_largest_run_in_the_table_of_budgets():
    costs = dict(re.findall(r"^\| `(\S+)` \|.* ([\d.]+) \|$", README, re.M))
    page = (ROOT / "docs/benchmarks.md").read_text()
    assert costs == dict(re.findall(r"^\| `(\S+)` \| H100 \|.* ([\d.]+) \|$", page, re.M))
    assert "wan-480p-fast" in costs
    for text in (README, page):
        assert "500 people on 64" in text

"""The Python names of every release still exist and accept the same arguments, whether or not they are documented.

released_names.txt has a line `module:name(parameters)` per name, in which `=` marks an optional parameter.
`problem_with` returns why a line no longer works, or None. `RETIRED` maps the permitted exceptions to their
replacements.
"""

import sys
import tomllib
from pathlib import Path

import pytest

from magicid import moved
from magicid.compat._old_names import OldSignature
from magicid.utils._renamed_argument import renamed_argument
from tests.interface import released_names
from tests.interface.compatibility import problem_with

RETIRED = tomllib.loads(Path(__file__).with_name("retired_names.toml").read_text())

# Lower these two when a name is restored. Never raise them.
MAX_RETIRED_ENTRIES = 101
MAX_RETIRED_LINES = 137


@pytest.fixture(scope="module")
def problems():
    return {line: problem for line in released_names.read() if (problem := problem_with(line))}


def retired_entry(line):
    """Return the entry of `RETIRED` for a line's name, or for its class or module if that is gone."""
    path = line.partition("(")[0]
    if path in RETIRED:
        return path
    module, _, name = path.partition(":")
    owners = (f"{module}:{name.partition('.')[0]}", f"{module}:")
    return next((owner for owner in owners if owner in RETIRED and problem_with(owner)), None)


def test_every_released_name_accepts_its_released_arguments(problems):
    assert {line: problem for line, problem in problems.items() if not retired_entry(line)} == {}


def test_nothing_after_the_first_version_is_retired(problems):
    versions = released_names.read()
    assert [line for line in problems if versions[line] > released_names.FIRST_VERSION] == []


def test_the_list_of_retired_names_only_shrinks(problems):
    assert RETIRED.keys() - map(retired_entry, problems) == set(), "these work again, so remove their entries"
    assert len(RETIRED) == MAX_RETIRED_ENTRIES
    assert len(problems) == MAX_RETIRED_LINES


def test_every_replacement_exists_at_its_current_path():
    assert {path: problem for path in RETIRED.values() if (problem := problem_with(path))} == {}
    assert [path for path in RETIRED.values() if moved.place(path.partition(":")[0])] == []


@pytest.mark.parametrize(
    "released",
    [
        "gone",
        "indent(prefix text)",
        "indent(text prefix=)",
        "indent(text)",
        "dedent(text * tabs=)",
        "dedent(text **options)",
        "wrap(text * tabs=)",
    ],
)
def test_an_incompatible_change_is_found(released):
    assert problem_with("textwrap:indent(text prefix)") is None
    assert problem_with(f"textwrap:{released}")


def current(source, width):
    return source, width


@pytest.mark.parametrize(
    ("wrapper", "accepted"),
    [
        (lambda *args, **kwargs: None, []),
        (renamed_argument("text", "source")(current), ["source width", "text width"]),
        (moved._with_old_signature(current, OldSignature("textwrap:dedent")), ["source width", "text"]),
    ],
)
def test_a_wrapper_counts_only_for_the_parameters_that_it_declares(wrapper, accepted, monkeypatch):
    monkeypatch.setattr(sys.modules[__name__], "current", wrapper)
    released = ["source width", "text width", "text", "width text", "other width"]
    assert [each for each in released if not problem_with(f"{__name__}:current({each})")] == accepted


def test_a_renamed_argument_accepts_either_keyword_but_not_both():
    function = renamed_argument("text", "source")(current)
    assert function(text="a", width=1) == function(source="a", width=1) == ("a", 1)
    with pytest.raises(TypeError):
        function(text="a", source="b", width=1)


SOURCE = """
from magicid._base import Base
LIMIT, _hidden = 1, 2
T = TypeVar("T")
def load(path, /, mode="r", *parts, strict, **options): ...
@dataclass
class Row(Base):
    count: ClassVar[int] = 0
    note: str = field(default="", kw_only=True)
    tags: list = field(repr=False)
    total: int = field(init=False)
    size: int = 0
    @classmethod
    def read(cls, file): ...
    @property
    def label(self): ...
    def __call__(self, value): ...
    def _check(self): ...
"""


def test_the_generator_lists_public_names_with_their_parameters():
    sources = {"magicid": SOURCE, "magicid._base": "@dataclass\nclass Base:\n    name: str"}
    assert list(released_names.public_lines(sources)) == [
        "magicid:",
        "magicid:LIMIT",
        "magicid:load(path / mode= *parts strict **options)",
        "magicid:Row(name tags size= * note=)",
        "magicid:Row.read(file)",
        "magicid:Row.label",
        "magicid:Row.__call__(self value)",
    ]


def test_adding_a_release_keeps_every_line_and_its_last_version(tmp_path):
    file = tmp_path / "names.txt"
    file.write_text("module:dropped\nmodule:kept\n")
    released_names.add(["module:kept"], (0, 10, 0), file)
    released_names.add(["module:kept", "module:added"], (0, 2, 0), file)
    assert released_names.read(file) == {
        "module:dropped": (0, 1, 0),
        "module:added": (0, 2, 0),
        "module:kept": (0, 10, 0),
    }

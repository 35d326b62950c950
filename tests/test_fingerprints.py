"""The studies, the memory counts and the distributed tests must run again when their sources change."""

from __future__ import annotations

import hashlib
from dataclasses import replace

import pytest

from tests import distributed, fingerprints, memory_counts, studies

MODULE = b'''
"""A module."""
WIDTH = 8
"""In pixels."""

def loss(error, weight=None):
    """Return the loss."""
    steps = Field(3, description="Number of steps.")
    return f"{error * 2:>{WIDTH}} {'mean'!r}", -steps  # A comment.
'''


def fingerprint(name: str, content: bytes) -> str:
    return hashlib.sha256(fingerprints.significant_content(name, content)).hexdigest()


@pytest.fixture(scope="module")
def source_names() -> set[str]:
    return {path.relative_to(fingerprints.ROOT).as_posix() for path in studies.sources()}


@pytest.fixture
def long_tests(tmp_path, monkeypatch):
    """Return a function that makes long tests from a script, with one source and an outdated fingerprint."""
    monkeypatch.setattr(fingerprints, "ROOT", tmp_path)
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    (tmp_path / "loss.py").write_text("WIDTH = 8")
    (tmp_path / "record").write_text("outdated")
    return lambda script: fingerprints.LongTests(
        "test-long", ("-c", script), lambda: [tmp_path / "loss.py"], tmp_path / "record"
    )


@pytest.mark.parametrize("options", [[], ["--if-changed"]])
def test_a_passing_run_renews_the_fingerprint(options, long_tests, tmp_path) -> None:
    tests = long_tests("open('ran', 'w')")
    assert tests.main(options) == 0
    assert (tmp_path / "ran").exists()
    assert tests.passed()
    assert long_tests("exit(1)").main(options) == (0 if options else 1), "only --if-changed skips the next run"


@pytest.mark.parametrize(
    ("script", "options", "added_options", "fails"),
    [
        ("exit(1)", [], "", True),
        ("exit(1)", ["--if-changed"], "", True),
        ("open('loss.py', 'w').write('WIDTH = 9')", [], "", True),
        ("pass", ["-k", "one"], "", False),
        ("pass", [], "--collect-only", False),
    ],
    ids=["a test fails", "a test fails in CI", "a source changes meanwhile", "options", "options in the environment"],
)
def test_no_other_run_renews_the_fingerprint(script, options, added_options, fails, long_tests, monkeypatch) -> None:
    monkeypatch.setenv("PYTEST_ADDOPTS", added_options)
    tests = long_tests(script)
    assert bool(tests.main(options)) == fails
    assert tests.record.read_text() == "outdated"


@pytest.mark.parametrize(
    ("code", "is_expected"),
    [
        ("@pytest.mark.skip(reason='one GPU')\ndef test_ranks(): pass", False),
        ("def test_page(): pytest.skip(NO_BROWSER)", False),
        ("pytest.importorskip('no_such_module')", False),
        ("def test_kernel(): pytest.skip('this attention backend needs a GPU')", True),
    ],
    ids=["a marker", "a missing program", "a whole module", "no GPU"],
)
def test_an_unexpected_skip_fails_and_records_nothing(code, is_expected, tmp_path, monkeypatch, capfd) -> None:
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (tmp_path / "test_passes.py").write_text("def test_passes(): pass")
    (tmp_path / "test_skips.py").write_text(f"import pytest\nfrom tests.programs import NO_BROWSER\n{code}")
    (tmp_path / "record").write_text("outdated")
    command = ("-m", "pytest", "-p", "tests.timing", "--rootdir", str(tmp_path), str(tmp_path))
    tests = fingerprints.LongTests("test-long", command, list, tmp_path / "record")
    assert (tests.main([]) == 0) == tests.passed() == is_expected
    assert ("Unexpected skip" in capfd.readouterr().out) != is_expected


@pytest.mark.parametrize(("second_attempt", "passes"), [("pass", True), ("assert 0", False), ("pytest.skip()", False)])
def test_a_timing_test_must_pass_its_second_attempt(second_attempt, passes, long_tests, tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTHONPATH", str(distributed.ROOT))
    (tmp_path / "conftest.py").write_text("pytest_plugins = ['tests.timing']")
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = -m 'not process_timing'")
    (tmp_path / "test_late.py").write_text(
        "import os, pytest\n@pytest.mark.process_timing\ndef test_late():\n"
        f"    assert os.path.exists('tried'), os.mkdir('tried')\n    {second_attempt}"
    )
    tests = replace(long_tests(""), command=("-m", "pytest", "-m", "process_timing"))
    assert (tests.main([]) == 0) == tests.passed() == passes


def test_is_current_runs_no_tests(long_tests) -> None:
    tests = long_tests("pass")
    assert tests.main(["--is-current"]) == tests.advice
    assert tests.main([]) == long_tests("exit(1)").main(["--is-current"]) == 0


def test_if_changed_passes_other_options_on_and_still_skips(long_tests, tmp_path) -> None:
    options = ["--exitfirst", "--if-changed"]
    tests = long_tests("import sys; open('options', 'w').write(' '.join(sys.argv[1:]))")
    assert tests.main(options) == 0
    assert (tmp_path / "options").read_text() == "--exitfirst"
    assert not tests.passed()
    assert tests.main([]) == 0
    assert long_tests("exit(1)").main(options) == 0


def test_everything_that_computes_a_result_is_covered(source_names: set[str]) -> None:
    assert source_names >= {
        "magicid/training/loss.py",
        "magicid/method/selection.py",
        "magicid/backbones/pipeline.py",
        "magicid/video_models/wan21.py",
        "magicid/clips/steering.py",
        "magicid/evaluation/metrics/faces.py",
        "magicid/recipe/training.py",
        "magicid/recipes/face-world.toml",
        "magicid/world/weights/identity/recognizer.onnx",
        "magicid/laboratory/study.py",
        "tests/laboratory/test_study.py",
        "cluster/requirements.lock",
    }


def test_code_that_computes_no_result_is_not_covered(source_names: set[str]) -> None:
    unrelated = ("serve/", "ray_jobs/", "magicid/cli/", "magicid/storage/", "magicid/world/README.md")
    assert [name for name in source_names if name.startswith(unrelated)] == []


def test_the_memory_counts_cover_the_estimates_and_the_code_that_allocates() -> None:
    assert {path.relative_to(fingerprints.ROOT).as_posix() for path in memory_counts.sources()} >= {
        "magicid/planning/memory.py",
        "magicid/planning/fitting.py",
        "magicid/recipes/wan22-5b.toml",
        "magicid/video_models/wan22_5b.py",
        "magicid/backbones/offload.py",
        "magicid/training/hpo.py",
        "magicid/rewards/semantics.py",
        "magicid/_videos/sampler.py",
        "tests/simulated_gpu/device.cpp",
    }


def test_the_distributed_fingerprint_covers_recovery_code_and_started_programs() -> None:
    assert {path.relative_to(fingerprints.ROOT).as_posix() for path in distributed.sources()} >= {
        "ray_jobs/customize.py",
        "magicid/runs/lease.py",
        "magicid/storage/connection.py",
        "magicid/training/hpo.py",
        "serve/records/jobs.py",
        "serve/replica/ranks/channel.py",
        "tests/head/test_faults.py",
        "tests/timing.py",
        "pyproject.toml",
        "Makefile",
        "tests/serve/ranks/conftest.py",
        "tests/ray_jobs/poison/sitecustomize.py",
        "cluster/requirements.lock",
    }


def test_an_import_by_a_bare_name_is_followed() -> None:
    folder = fingerprints.ROOT / "tests/training"
    assert folder / "tiny_backbone.py" in fingerprints.with_imports([folder / "stage_worker.py"])


def test_the_digest_follows_the_content_of_a_source(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    source = tmp_path / "loss.py"
    monkeypatch.setattr(fingerprints, "ROOT", tmp_path)
    digests = []
    for content in (MODULE, MODULE + b"# A comment.", MODULE + b"WIDTH = 9"):
        source.write_bytes(content)
        digests.append(fingerprints.digest([source]))
    assert digests[0] == digests[1] != digests[2]


@pytest.mark.parametrize(
    ("name", "content", "old", "new", "matters"),
    [
        ("a.py", MODULE, b"A module.", b"The module.", False),
        ("a.py", MODULE, b'"""In pixels."""', b"", False),
        ("a.py", MODULE, b'"""Return the loss."""', b"", False),
        ("a.py", MODULE, b"Number of steps.", b"Steps.", False),
        ("a.py", MODULE, b"(error, weight=None)", b"(\n    error,\n    weight=None,\n)", False),
        ("a.py", MODULE, b"* 2", b"* 2.0", True),
        ("a.py", MODULE, b"Field(3", b"Field(4", True),
        ("a.py", MODULE, b"mean", b"sum", True),
        ("a.py", MODULE, b"weight=None", b"weight", True),
        ("a.py", MODULE, b"-steps", b"+steps", True),
        ("a.toml", b"steps = 60  # enough", b"enough", b"plenty", False),
        ("a.toml", b"steps = 60  # enough", b"60", b"50", True),
        ("a.lock", b"torch==2.15.0 \\\n    --hash=sha256:ab\n    # via peft", b"peft", b"magicid", False),
        ("a.lock", b"torch==2.15.0 \\\n    --hash=sha256:ab\n    # via peft", b"2.15", b"2.16", True),
        ("a.onnx", b"# weights", b"weights", b"others", True),
    ],
    ids=lambda value: "module" if value is MODULE else None,
)
def test_only_edits_that_can_change_a_result_matter(
    name: str, content: bytes, old: bytes, new: bytes, matters: bool
) -> None:
    assert old in content
    assert (fingerprint(name, content) != fingerprint(name, content.replace(old, new))) == matters


def test_the_fingerprint_is_the_same_on_every_python_version() -> None:
    """CPython 3.11.7, 3.12.1 and 3.13.0 all gave this value."""
    assert fingerprint("a.py", MODULE)[:16] == "b14b4b4c401e1ed4"

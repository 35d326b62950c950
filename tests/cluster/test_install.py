"""`make setup` chooses a Python, uses pip's sources, and explains what it cannot do.

`machine` has a miniature checkout, basic shell tools and a local package mirror, but no Python until a test adds one.
`set_up` runs `make setup` and returns its output. `add_python` takes a statement that disguises the interpreter, such
as `TOO_OLD`. With `can_install=False`, that Python prints "chose NAME." and fails, which shows the choice without an
installation.
"""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest
from packaging.specifiers import SpecifierSet

from magicid.operations.planning import _requirements
from tests.cluster.fresh_machine import CLOSED_PORT, PYTHON_VERSION, UV, Machine
from tests.cluster.manifests import ROOT
from tests.cluster.package_mirror import Mirror

TOO_OLD = "sys.version_info = (3, 13, 9)"
TOO_NEW = "sys.version_info = (3, 15, 0)"
WITHOUT_VENV = "sys.modules['ensurepip'] = None"
FREE_THREADED = "import sysconfig; sysconfig.get_config_vars()['Py_GIL_DISABLED'] = 1"


@pytest.fixture
def machine(tmp_path):
    with Mirror(tmp_path) as mirror:
        yield Machine(tmp_path, mirror)
        mirror.shutdown()


def test_the_package_and_the_image_name_the_checkouts_python():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    versions = [PYTHON_VERSION]
    assert list(SpecifierSet(project["requires-python"]).filter(f"3.{minor}" for minor in range(20))) == versions
    assert re.findall(r"Python :: (3\.\d+)", "\n".join(project["classifiers"])) == versions
    assert set(re.findall(r"python (?:install )?(3\.\d+)", (ROOT / "cluster/Dockerfile").read_text())) == set(versions)


@pytest.mark.parametrize(
    ("default", "chosen"),
    [("pass", "python3"), *((change, "python3.14") for change in (TOO_OLD, TOO_NEW, WITHOUT_VENV, FREE_THREADED))],
)
def test_the_first_suitable_python_is_chosen(machine, default, chosen):
    machine.add_python("python3", default, can_install=False)
    machine.add_python("python3.14", can_install=False)
    assert f"chose {chosen}." in machine.set_up(succeeds=False)


def test_a_python_that_does_not_start_is_skipped(machine):
    machine.add_program("python3.14", "exit 127")  # This is pyenv's shim for a version that is not selected.
    machine.add_python("python", can_install=False)
    assert "chose python." in machine.set_up(succeeds=False)


def add_environment(machine, change):
    """Give the checkout a `.venv` that has pip, and return its Python."""
    machine.add_python("earlier", change, has_pip=True, can_install=False)
    script = (machine.programs / "earlier").read_text()
    python = machine.checkout / ".venv/bin/python"
    python.parent.mkdir(parents=True)
    (machine.programs / "earlier").rename(python)
    python.write_text(script.replace("\n", '\n[ "$3" != --version ] || exit 0\n', 1))
    return python


def test_an_old_environment_stays_if_no_python_can_replace_it(machine):
    python = add_environment(machine, TOO_OLD)
    assert "magicid needs Python 3.14" in machine.set_up(succeeds=False)
    assert python.exists()


@pytest.mark.parametrize(("change", "is_replaced"), [("pass", False), (TOO_OLD, True)])
def test_an_environment_is_replaced_if_its_python_is_too_old(machine, change, is_replaced):
    machine.add_python("python3", can_install=False)
    add_environment(machine, change)
    output = machine.set_up(succeeds=False)
    assert ("a new environment will replace it" in output, "chose python3." in output) == (is_replaced, is_replaced)


def test_a_named_python_is_used_or_rejected(machine):
    machine.add_python("python3", can_install=False)
    machine.add_python("mine", can_install=False)
    machine.add_python("old", TOO_OLD)
    assert "chose mine." in machine.set_up("PYTHON=mine", succeeds=False)
    assert "PYTHON=old is not Python 3.14" in machine.set_up("PYTHON=old", succeeds=False)


@pytest.mark.parametrize(
    ("change", "command"),
    [(WITHOUT_VENV, "sudo apt install python3.14-venv"), (TOO_OLD, "uv/install.sh | sh")],
)
def test_without_uv_and_pip_one_message_gives_the_command(machine, change, command):
    machine.add_python("python3", change)
    lines = machine.set_up(succeeds=False).splitlines()
    (message,) = [line for line in lines if not line.startswith(("make", "Warning"))]
    assert message.endswith(command)


def test_a_path_that_ray_cannot_use_is_rejected_before_any_download(machine):
    machine.add_python("python3")
    machine.checkout = machine.checkout.rename(machine.checkout.with_name("O'Brien"))
    assert "Move the checkout" in machine.set_up(succeeds=False)
    assert not (machine.checkout / ".venv").exists()


@pytest.mark.parametrize(("gib", "warns"), [(6, True), (7, False)])
def test_a_small_machine_gets_a_warning_before_the_download(machine, gib, warns):
    machine.add_program("sysctl", f"echo {gib << 30}")
    machine.add_program("cat", "echo max")  # No container limits the memory.
    need = f"{_requirements._CPU_JOB_GIB} GiB of memory"
    assert (f"the demo needs {need}" in machine.set_up(succeeds=False)) == warns
    assert need in (ROOT / "README.md").read_text()


def test_a_containers_memory_limit_counts(machine):
    machine.add_program("sysctl", f"echo {64 << 30}")
    machine.add_program("cat", f"echo {4 << 30}")
    assert "allows 4096 MiB" in machine.set_up(succeeds=False)


@pytest.mark.slow
def test_everything_comes_from_pips_mirror_and_must_match_its_hash(machine):
    machine.add_python("python3")
    with machine.pip_conf.open("a") as settings:
        settings.write(f"[install]\nextra-index-url =\n  {CLOSED_PORT}/gone\n  {CLOSED_PORT}/gone-too\n")
        settings.write("quiet = 1\ncert = ~/authority.pem\n")
    machine.environment["all_proxy"] = "socks://127.0.0.1:9/"  # GNOME sets it beside https_proxy.
    assert "will download a Python" not in machine.set_up(succeeds=True)
    assert "--require-hashes" in machine.mirror.command_lines

    machine.mirror.add_package("tools", "2", {"tools.py": "tampered = True"})
    (machine.checkout / "cluster/requirements-dev.lock").write_text(f"tools==2 --hash=sha256:{'0' * 64}\n")
    (machine.checkout / ".venv/.ready").unlink()
    assert "Hash mismatch" in machine.set_up(succeeds=False)


@pytest.mark.slow
def test_a_folder_of_wheels_replaces_the_index(machine, tmp_path):
    machine.add_python("python3")
    wheels = tmp_path / "wheels"
    wheels.mkdir()
    for path, content in machine.mirror.files.items():
        if path.endswith(".whl"):
            (wheels / Path(path).name).write_bytes(content)
    machine.environment |= {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(wheels)}
    machine.set_up(succeeds=True)
    assert machine.mirror.requests == []


@pytest.mark.slow
def test_an_unusable_proxy_is_named(machine):
    machine.add_python("python3", WITHOUT_VENV, has_pip=True)
    del machine.environment["no_proxy"], machine.environment["http_proxy"]
    assert "unset these proxy variables: https_proxy" in machine.set_up(succeeds=False)


@pytest.mark.slow
@pytest.mark.parametrize("source_of_uv", ["installed", "pip"])
def test_uv_downloads_a_python_if_none_is_suitable(machine, source_of_uv):
    machine.offer_python_download()
    if source_of_uv == "installed":  # This machine has no Python, and thus no pip whose settings could be read.
        machine.add_program("uv", f'exec {UV} "$@"')
        machine.environment["SSL_CERT_FILE"] = str(machine.mirror.authority)
    else:
        machine.add_python("python3", WITHOUT_VENV, has_pip=True)
    assert "uv will download a Python" in machine.set_up(succeeds=True)
    assert "/python.tar.gz" in machine.mirror.requests

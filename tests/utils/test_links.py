"""A link in the shared /tmp is stable, and is used only if no other user can change it.

Such symbolic links give a folder a short and plain name, for libraries that cannot handle its real path.
"""

import glob
import os

import pytest

from magicid.utils import _links


@pytest.fixture(autouse=True)
def parent(tmp_path, monkeypatch):
    monkeypatch.setattr(_links, "PARENT", tmp_path)


def test_a_folder_with_brackets_can_be_searched_with_a_pattern(tmp_path):
    folder = tmp_path / "models [2027]"
    folder.mkdir()
    (folder / "detector.onnx").touch()
    assert len(glob.glob(f"{_links.glob_safe_folder(folder)}/*.onnx")) == 1
    assert _links.glob_safe_folder(folder) == _links.glob_safe_folder(folder)
    assert _links.glob_safe_folder(tmp_path) == str(tmp_path)


def test_a_folder_that_others_can_write_is_not_used(tmp_path):
    shared = tmp_path / f"magicid-{os.getuid()}"
    shared.mkdir()
    shared.chmod(0o777)
    with pytest.raises(PermissionError, match="not a private folder"):
        _links.short_symlink(tmp_path)

"""Checks a page in the browser with axe-core, which npm installs from the lock in tests/axe/."""

from __future__ import annotations

import functools
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest
from playwright.sync_api import Page

_SERIOUS_FINDINGS = """async () => {
    const { violations } = await axe.run({ resultTypes: ["violations"], preload: false });
    return violations
        .filter(({ impact }) => ["serious", "critical"].includes(impact))
        .flatMap(({ id, nodes }) => nodes.map((node) => `${id} at ${node.target}: ${node.failureSummary}`));
}"""


@functools.cache
def _axe_source() -> str:
    if shutil.which("npm") is None:  # axe-core comes from npm. In CI, this skip fails (see tests/strict_skips.py).
        pytest.skip("Node.js and npm are not installed")
    with tempfile.TemporaryDirectory() as folder:
        shutil.copytree(Path(__file__).with_name("axe"), folder, dirs_exist_ok=True)
        subprocess.run(
            ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"], cwd=folder, check=True, timeout=600
        )
        return Path(folder, "node_modules/axe-core/axe.min.js").read_text()


def assert_accessible(page: Page) -> None:
    """Assert that axe-core has no serious or critical finding in the light and the dark theme.

    The dark theme gets a phone's width, where other elements scroll.
    """
    page.evaluate(_axe_source())  # The pages' content security policy would block a script tag.
    viewport = page.viewport_size
    findings = []
    for scheme, size in (("dark", {"width": 390, "height": 800}), ("light", viewport)):
        page.emulate_media(color_scheme=scheme)
        page.set_viewport_size(size)
        findings += [f"{scheme}: {finding}" for finding in page.evaluate(_SERIOUS_FINDINGS)]
    assert not findings, "\n".join(findings)

"""Lists the modules of the project's three packages."""

from __future__ import annotations

from pathlib import Path

ROOT = Path(__file__).parent.parent
MODULES = {
    ".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): file
    for package in ("magicid", "ray_jobs", "serve")
    for file in sorted((ROOT / package).rglob("*.py"))
}

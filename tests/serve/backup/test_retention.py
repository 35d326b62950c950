"""The manual's commands remove old backups, and leave every remaining one whole."""

import json
import re

from magicid import adapters
from serve.backup import folders
from tests.serve.backup.site import shell
from tests.serve.documented import section_blocks

REMOVE, _, LIFECYCLE_RULE = section_blocks("backup.md", "Remove old backups")


def back_up_on(site, day, *options):
    backup = site.back_up(*options)
    return backup.rename(backup.with_name(f"{day}-020000"))


def test_the_script_keeps_recent_backups_and_the_newest_complete_one(site):
    folder = site.folder / "backup"
    back_up_on(site, "2020-01-01")
    complete = back_up_on(site, "2020-01-02", "--share-weights")
    (back_up_on(site, "2020-01-03") / folders.INDEX).write_text('{"run": "files"}')  # This backup has failed.
    site.back_up("--only-permissions")
    shell(REMOVE, site.folder)
    assert {path.name for path in folder.iterdir()} == {complete.name, folders.SHARED, folders.SHARED_WEIGHTS}

    recent = {site.back_up(), site.back_up()}
    shell(REMOVE, site.folder)
    assert set(folder.glob("2*")) == recent
    site.lose("run")
    site.restore()
    adapters.verify(site.endpoint.ada.location)


def test_the_lifecycle_rule_selects_only_dated_backups(site):
    backup = site.back_up("--share-weights")
    site.back_up("--only-permissions")
    (rule,) = json.loads(re.search("'(.*)'", LIFECYCLE_RULE, re.S)[1])["Rules"]
    selected = [
        path for path in backup.parent.iterdir() if f"wan-480p/{path.name}".startswith(rule["Filter"]["Prefix"])
    ]
    assert selected == [backup]

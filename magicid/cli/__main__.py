"""Makes `python -m magicid.cli` equivalent to the `magicid` command."""

from magicid.cli import app

app(prog_name="magicid")

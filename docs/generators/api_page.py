"""Turns the manual's reference of the HTTP API into the page that the endpoint serves at `/docs`."""

from __future__ import annotations

import re

from markdown_it import MarkdownIt
from mdit_py_plugins.anchors import anchors_plugin

_OTHER_PAGE_LINK = re.compile(r"\[([^\]]+)\]\((?!#)[^)]+\)")  # The endpoint does not serve the rest of the manual.
_ROUTE_HEADING = re.compile(r'<h3 id="([^"]+)">([A-Z]+ /[^<]*)</h3>')
_PAGE = """<!doctype html>
<!-- Generated from the code by `make docs`. Do not edit. -->
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>HTTP API · magicid</title>
<link rel="icon" href="page/icon.svg" type="image/svg+xml">
<link rel="stylesheet" href="page/style.css">
<link rel="stylesheet" href="page/api.css">
</head>
<body>
<nav aria-label="Routes">
<a href="openapi.json">OpenAPI description (JSON)</a>
<a href="#webhook-events">Webhook events</a>
{links}
</nav>
<main>
{body}</main>
</body>
</html>
"""


def api_page(markdown: str) -> str:
    """Return the HTML of the reference, with a list of its routes. It has no script and loads nothing external."""
    text = _OTHER_PAGE_LINK.sub(r"\1", re.sub(r"<!--.*?-->\n", "", markdown))
    body = MarkdownIt("js-default").use(anchors_plugin, max_level=3).render(text)
    body = body.replace("<table>", '<table tabindex="0">')  # A wide table scrolls, also with the keyboard.
    links = (f'<a href="#{anchor}">{route}</a>' for anchor, route in _ROUTE_HEADING.findall(body))
    return _PAGE.format(links="\n".join(links), body=body)

"""The search of a batch's HTML gallery works in a real browser.

Each entry shows the cells that were copied from the user's table, here the customer, and `search` returns those of the
visible entries. Entries with problems come first.
"""

import pytest

from magicid.videos._delivery import gallery
from magicid.videos._delivery.results import Receipt, Result, to_rows
from tests.accessibility import assert_accessible
from tests.serve.browser import launch_browser


@pytest.mark.slow
@pytest.mark.process_timing
def test_the_search_finds_copied_cells_and_duplicate_faces():
    def completed(file, customer, *, is_doubled=False):
        receipt = Receipt("a1", file, ["ada"], verified=True, duplicate_face=is_doubled)
        return Result(2, "completed", ["ada"], receipt=receipt, path=file, columns={"customer": customer})

    def search(text):
        page.get_by_role("searchbox").fill(text)
        return page.locator(".entry:visible dd").all_inner_texts()

    results = [completed("a.mp4", "Zoë <b>"), completed("b.mp4", "Bo", is_doubled=True)]
    results.append(Result(4, "invalid", requested_file="order-18", columns={"customer": "Cy"}))
    with launch_browser() as browser:
        page = browser.new_page()
        page.set_content(gallery.render(to_rows(results)))
        assert_accessible(page)
        assert (search("ZOE ada"), search("duplicate"), search("order-18")) == (["Zoë <b>"], ["Bo"], ["Cy"])
        assert search("customer") == []
        assert page.get_by_role("status").is_visible()
        assert search("") == ["Cy", "Bo", "Zoë <b>"]

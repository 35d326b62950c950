"""The People view asks for an unchanged verdict less and less often, because each one reads the run's storage."""

import pytest

from tests.serve.browser import browser, open_page, sign_in
from tests.serve.endpoint import Server
from tests.serve.enrolment_bench import Bench

__all__ = ["browser"]

pytestmark = [pytest.mark.slow, pytest.mark.process_timing]

# Moves the page's clock ahead by each number of minutes, and returns whether the verdict was then requested.
REQUESTS_AFTER = """async ([pauses, isSelected]) => {
    const { refreshVerdict, showVerdict } = await import(new URL("verdicts.js", document.querySelector("script").src));
    const target = document.body.appendChild(document.createElement("div"));
    const model = { id: "face-world:ada@latest", versions: [isSelected] };
    const state = { version: null, state: "ready", problems: [], hints: [], standing: {} };
    let [now, requests] = [Date.now(), 0];
    Date.now = () => now;
    const realFetch = fetch;
    window.fetch = async (url, options) => {
        if (!`${url}`.includes("latest")) return realFetch(url, options);
        requests += 1;
        return Response.json(state);
    };
    const results = [];
    for (const minutes of pauses) {
        const before = requests;
        now += 60000 * minutes;
        isSelected ? showVerdict(target, model) : refreshVerdict(document.body, model);
        for (let frame = 0; frame < 6; frame++) await new Promise(requestAnimationFrame);
        results.push(requests > before);
    }
    return results;
}"""


def test_only_the_selected_persons_verdict_is_requested_every_minute(browser, tmp_path):
    bench = Bench(tmp_path)
    pauses = [0, 0.5, 0.5, 99, 9, 1, 1000, 29, 1]
    with Server(bench.endpoint.app) as server, open_page(browser, server.address) as page:
        sign_in(page, bench.endpoint.keys["team-a"])
        page.get_by_role("link", name="People").click()
        listed = page.evaluate(REQUESTS_AFTER, [pauses, False])
        selected = page.evaluate(REQUESTS_AFTER, [pauses, True])
    assert listed == [True, False, True, True, False, True, True, False, True]
    assert selected == [True, False, True, True, True, True, True, True, True]

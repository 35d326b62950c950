"""The storage work of a video request does not grow with the number of people who were ever enrolled.

A person who is enrolled over HTTP has an id that the server generated and the tenant's own id, here "42". A person from
a batch job's manifest has only the id in that file. `fill` adds the given number of other trained people.
"""

from __future__ import annotations

import pytest

from benchmarks.bench_growth import counting, fill
from tests.serve.endpoint import publish
from tests.serve.enrolment_bench import Bench, ok


@pytest.mark.parametrize("named_by", ["generated id", "own id", "manifest id"])
def test_a_video_request_reads_nothing_of_other_people(tmp_path, named_by):
    is_enrolled = named_by != "manifest id"

    def count_requests(people: int) -> list[dict[str, int]]:
        (tmp_path / str(people)).mkdir()
        bench = Bench(tmp_path / str(people))
        fill(bench, people)
        name = bench.create(bench.a) if is_enrolled else "cy"
        publish(bench.run.location, name, "team-a")
        if not is_enrolled:  # A process lists the folders' names once, for the first such person.
            ok(bench.a.post("/v1/videos", json={"model": "face-world:ada", "prompt": "a person nods"}))
        if named_by == "own id":
            name = "42"
        results = []
        for prompt in ("a person nods", "a person smiles"):
            with counting() as counts:
                ok(bench.a.post("/v1/videos", json={"model": f"face-world:{name}", "prompt": prompt}))
            results.append(dict(counts))
        return results

    few = count_requests(2)
    assert few[0]["operations"] > 0
    assert count_requests(40) == few

"""The cost of deleting an enrolled person does not grow with the people who enrolled earlier.

`fill(bench, n)` adds n trained people to an endpoint. `count_work` trains and deletes one more, and counts the storage
operations and listed entries. Touching each of the 50 additional people would exceed the margin of 25.
"""

import pytest

from benchmarks.bench_growth import COUNTS, count_work, fill
from tests.serve.enrolment_bench import Bench


@pytest.mark.slow
def test_a_deletion_over_http_lists_and_reads_nothing_of_other_people(tmp_path):
    counts = {}
    for people in (2, 52):
        bench = Bench(tmp_path / str(people))
        fill(bench, people)
        counts[people] = count_work(bench)["deletion over HTTP"]
    for name in COUNTS:  # The driver's timing can leave a few more files.
        assert 0 < counts[52][name] < counts[2][name] + 25, name

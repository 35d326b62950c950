"""To save GPU time, a job evaluates the intermediate SFT adapter only for the first people in the order of their ids.

`instant` runs the real driver with stand-ins for generation and training.
"""

from magicid.runs.directory import Run
from magicid.schema import MetricRow
from ray_jobs.monitoring.summary import write_report
from tests.ray_jobs import instant
from tests.ray_jobs.instant import manifest, person


def test_sft_is_evaluated_for_the_first_people_and_wherever_it_is_published(tmp_path):
    # Without the second training stage (HPO), dana's SFT adapter is the published one.
    people = [person("dana", overrides={"hpo.steps": 0}), person("chidi"), person("bruno"), person("ada")]
    out = tmp_path / "run"
    instant.start(manifest(tmp_path, people), out, instant.settings(evaluation__sft_identities=2), report=write_report)
    methods = [{row.method for row in Run(str(out)).read_parts(f"evaluation/{p['id']}", MetricRow)} for p in people]
    assert methods == [{"base", "sft"}, {"base", "hpo"}, {"base", "sft", "hpo"}, {"base", "sft", "hpo"}]
    report = (out / "report.html").read_text()
    assert "SFT adapter was not evaluated" in report
    assert "across the 2 identities with results for both" in report

"""The moderation policy, the service's client, the download of classifiers, and the application's wiring.

`service` is a local server with OpenAI's moderation API, and `moderator(service)` is magicid's client for it. The
server scores `GLOOMY` 0.9 for "gloom", the upright `CAT` 0.9 for "cats", and everything else 0.1. A check returns the
blocked category, or None. `write_classifier` writes a dummy model with the labels "dog" and "tabby, tabby cat".
"""

from __future__ import annotations

import base64
import io
import json
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import openai
import pytest
import torch
import transformers
from fastapi import Response
from ray.exceptions import ActorDiedError
from ray.serve._private.build_app import build_app
from typer.testing import CliRunner

from magicid import recipe
from magicid.cli import app as cli
from magicid.errors import BackboneError, ModerationUnavailable, RecipeError
from magicid.models.download import fetch, hub
from magicid.videos._generation.policy_checks import PolicyChecks
from magicid.videos.moderation import policy
from magicid.videos.moderation.classifiers import ClassifierModerator
from serve import parts, settings
from serve.app import app
from serve.moderation.checks import startup_warning
from serve.moderation.deployment import RemoteChecks
from tests.serve.safeguards.local_moderator import moderator, write_classifier
from tests.serve.safeguards.moderation_server import CAT, CHEERFUL, GLOOMY, KEY
from tests.serve.safeguards.policies import service_policy

EXAMPLE = str(Path(__file__).parents[3] / "cluster/moderation.toml")
RULE = '[[image]]\nmodel = "{}"\ncategory = "cats"\nlabels = ["{}"]\n'


@pytest.mark.process_timing
def test_the_openai_client_and_ours_get_the_same_results(service):
    theirs = openai.OpenAI(base_url=f"{service.address}/v1", api_key=KEY).moderations
    ours = moderator(service)
    for text, category in ((GLOOMY, "gloom"), (CHEERFUL, None)):
        assert (theirs.create(input=text).results[0].flagged, ours.check_text(text)) == (bool(category), category)
    file = io.BytesIO()
    CAT.save(file, "JPEG")
    image = {"url": f"data:image/jpeg;base64,{base64.b64encode(file.getvalue()).decode()}"}
    assert theirs.create(input=[{"type": "image_url", "image_url": image}]).results[0].flagged
    assert ours.check_images([CAT.rotate(90), CAT]) == "cats"


@pytest.mark.process_timing
def test_thresholds_replace_the_services_own_decision(service):
    assert moderator(service, thresholds={"cats": 0.5}).check_text(GLOOMY) is None
    assert moderator(service, thresholds={"gloom": 0.05}).check_text(CHEERFUL) == "gloom"
    with pytest.raises(ModerationUnavailable, match="no score for 'dogs'"):
        moderator(service, thresholds={"dogs": 0.5}).check_text(CHEERFUL)


@pytest.mark.process_timing
def test_only_a_well_formed_result_allows_content(service):
    client = moderator(service)
    bodies = ("<html>", "{}", '{"results": []}', '{"results": [{}]}', '{"results": [{"flagged": 0}]}')
    for service.failure in (*map(Response, bodies), *(Response(GLOOMY, status) for status in (302, 401, 500))):
        with pytest.raises(ModerationUnavailable) as caught:
            client.check_text(GLOOMY)
        assert GLOOMY not in str(caught.value)
    service.failure = Response('{"results": [{"flagged": true}]}')
    assert client.check_text(CHEERFUL) == "flagged"
    service.gate.clear()
    with pytest.raises(ModerationUnavailable, match="ReadTimeout"):
        moderator(service, timeout_s=0.05).check_text(CHEERFUL)


@pytest.mark.process_timing
def test_a_policy_that_cannot_be_read_is_an_outage_until_it_can(service, tmp_path):
    checks = PolicyChecks(str(tmp_path / "service.toml"), recipe.Identities())
    with pytest.raises(ModerationUnavailable, match=r"service\.toml"):
        checks.check_text(GLOOMY)
    service_policy(tmp_path, service.address)
    assert checks.check_text(GLOOMY) == "gloom"


@pytest.mark.parametrize("failure", [ActorDiedError(), TimeoutError()])
def test_a_failing_deployment_is_an_outage(failure):
    def result(timeout_s):
        raise failure

    handle = SimpleNamespace(check=SimpleNamespace(remote=lambda *_: SimpleNamespace(result=result, cancel=list)))
    with pytest.raises(ModerationUnavailable):
        RemoteChecks(handle).check_text(CHEERFUL)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", "checks neither text nor images"),
        ("[[text]", "is not TOML"),
        (RULE.format("m", "tabby") + "threshold = 50", "image.0.threshold"),
        (RULE.format("m", "tabby").replace("image", "images"), "images: Extra inputs"),
        (RULE.format("m", "tabby") + 'hypotheses = ["It is a cat."]', "rules can have hypotheses"),
    ],
)
def test_an_invalid_policy_is_rejected_with_its_cause(tmp_path, text, problem):
    (tmp_path / "policy.toml").write_text(text)
    with pytest.raises(RecipeError, match=problem):
        policy.load(str(tmp_path / "policy.toml"))


def test_the_local_server_checks_the_classifiers_before_it_starts(tmp_path):
    def check(label="Tabby"):
        (tmp_path / "policy.toml").write_text(RULE.format(tmp_path / "model", label))
        parts.check(settings.load({"data": str(tmp_path), "moderation": str(tmp_path / "policy.toml")}))

    with pytest.raises(BackboneError, match="magicid models fetch --moderation"):
        check()
    write_classifier(tmp_path / "model", "CLIPModel")
    with pytest.raises(BackboneError, match="holds no image classifier"):
        check()
    write_classifier(tmp_path / "model")
    check()
    with pytest.raises(RecipeError, match=r"no label 'taby'.*'tabby'"):
        check("taby")
    (tmp_path / "model/model.safetensors").rename(tmp_path / "model/pytorch_model.bin")
    with pytest.raises(BackboneError, match="has no weights"):
        check()


@pytest.mark.parametrize("weights", ["model.safetensors", "pytorch_model.bin"])
def test_fetch_shows_the_licence_and_downloads_only_safetensors(tmp_path, monkeypatch, weights):
    card = SimpleNamespace(card_data={"license": "cc-by-nc-4.0"})
    monkeypatch.setattr(hub, "HfApi", lambda: SimpleNamespace(model_info=lambda *_, **__: card))
    monkeypatch.setattr(hub, "list_model_files", lambda name: hub.Snapshot(name, "commit", {weights: 1000}))
    monkeypatch.setattr(hub, "download", lambda _, folder: write_classifier(folder))
    rule = RULE.format(tmp_path / "model", "tabby")
    (tmp_path / "policy.toml").write_text(f'{rule}source = "owner/cats"\n{rule}')

    def run(*options):
        command = ["models", "fetch", "--moderation", str(tmp_path / "policy.toml"), *options]
        return CliRunner().invoke(cli, command, env={"COLUMNS": "300"})

    if weights != "model.safetensors":
        result = run("--yes")
        assert (result.exit_code, "pickled weights" in result.output) == (1, True)
        assert not (tmp_path / "model").exists()
        return
    unaccepted = run()
    assert (unaccepted.exit_code, "cc-by-nc-4.0" in unaccepted.output) == (2, True)
    assert run("--yes").exit_code == 0
    assert json.loads((tmp_path / "model" / fetch.RECORD).read_text())["licence"] == "cc-by-nc-4.0"
    assert "is already complete" in run().output


def test_the_example_policy_checks_text_and_images():
    assert policy.load(EXAMPLE).unchecked == []


def test_each_hypothesis_is_paired_with_every_part_of_a_text(tmp_path, monkeypatch):
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "cat", "dog", "bird"]
    transformers.BertTokenizer({word: index for index, word in enumerate(words)}).save_pretrained(tmp_path)
    write_classifier(tmp_path, "BertForSequenceClassification")

    class SharedWord(torch.nn.Module):
        """Gives the second label to a pair whose text contains the first word of its hypothesis."""

        config = SimpleNamespace(problem_type=None)

        def forward(self, input_ids, token_type_ids, **_):
            found = [row[part == 1][0] in row[part == 0] for row, part in zip(input_ids, token_type_ids)]
            return SimpleNamespace(logits=torch.tensor([[5.0, 10.0 * each] for each in found]))

    model_class = transformers.AutoModelForSequenceClassification
    monkeypatch.setattr(model_class, "from_pretrained", lambda *_, **__: SharedWord())
    rules = [
        policy.Rule(model=str(tmp_path), category=category, labels=["tabby"], hypotheses=hypotheses)
        for category, hypotheses in (("pets", ["cat", "dog"]), ("birds", ["bird"]))
    ]
    check = ClassifierModerator(policy.Policy(text=rules)).check_text
    assert [check("word " * 400 + end) for end in ("", "cat", "dog", "bird")] == [None, "pets", "pets", "birds"]


@pytest.mark.soak  # It downloads 0.4 GB and takes a minute.
def test_the_example_policy_has_the_documented_error_rates():
    root = Path(EXAMPLE).parents[1]
    output = subprocess.check_output([sys.executable, "benchmarks/bench_text_moderation.py"], cwd=root, text=True)
    assert output[output.index("|") : output.rindex("|")] in (root / "docs/reference/moderation.md").read_text()


def test_only_a_real_model_without_moderation_warns():
    off = settings.load({})
    on = settings.load({"moderation": EXAMPLE})
    assert "moderation is off" in startup_warning(off, recipe.load("wan22-5b"))
    assert startup_warning(on, recipe.load("wan22-5b")) is startup_warning(off, recipe.load("face-world")) is None


def test_moderation_adds_one_deployment_without_a_gpu_and_only_if_it_is_configured(monkeypatch):
    monkeypatch.setattr("os.environ", {})  # `app` sets a variable.

    def deployments(**values):
        built = build_app(app({"replica_gpus": 1, **values}), name="magicid", make_deployment_handle=lambda *_: None)
        return {deployment.name: deployment for deployment in built.deployments}

    assert set(deployments()) == {"Api", "Dispatcher", "Engine"}
    moderated = deployments(moderation=EXAMPLE)
    assert set(moderated) == {"Api", "Dispatcher", "Engine", "Moderation"}
    assert not moderated["Moderation"].ray_actor_options.get("num_gpus")

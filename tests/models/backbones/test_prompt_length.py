"""Token counts must match what the text encoders read, and a truncated prompt is logged without being quoted.

The tiny models in `folders` read 16 tokens, including special tokens and the template's. Each word of their small
vocabulary is one token. `PromptLength` holds a prompt's token count and the maximum that fits.
"""

from __future__ import annotations

import logging
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from diffusers.pipelines.hunyuan_video.pipeline_hunyuan_video import DEFAULT_PROMPT_TEMPLATE

from magicid.errors import BackboneError
from magicid.models.backbones import load_backbone
from magicid.models.backbones.prompt_length import PromptLength, prompt_length
from magicid.recipe import load
from tests.published_world import published_world
from tests.tiny_models import tiny_recipe


@pytest.mark.parametrize(
    # `after` counts the template's words after the prompt, which are cut first.
    ("name", "template", "limit", "after"),
    [("hunyuan-480p", "{}", 15, 0), ("hunyuan-480p", "a man {} in the snow", 10, 3), ("wan-480p", None, 15, 0)],
)
def test_the_limit_is_the_last_token_that_the_model_reads(
    folders: dict[str, Path], name: str, template: str | None, limit: int, after: int
) -> None:
    recipe = tiny_recipe(name, folders[name], backbone__prompt_template=template)
    backbone = load_backbone(recipe, parts=("text",))

    def hidden(words: int, last: str) -> torch.Tensor:
        prompt = " ".join(["person"] * (words - 1) + [last])
        assert prompt_length(recipe, prompt) == PromptLength(words, limit)
        return backbone.encode_prompts([prompt])["encoder_hidden_states"]

    assert not torch.equal(hidden(limit, "nods"), hidden(limit, "jumps"))
    assert torch.equal(hidden(limit + after + 1, "nods"), hidden(limit + after + 1, "jumps"))


def test_hunyuans_default_template_costs_one_token(folders: dict[str, Path]) -> None:
    assert DEFAULT_PROMPT_TEMPLATE["template"].endswith("{}<|eot_id|>")  # The part before the prompt is cropped.
    recipe = tiny_recipe("hunyuan-480p", folders["hunyuan-480p"], backbone__max_sequence_length=256)
    default_template = recipe.model_copy(
        update={"backbone": recipe.backbone.model_copy(update={"prompt_template": None})}
    )
    assert prompt_length(default_template, "a man jumps") == PromptLength(3, 255)


@pytest.mark.parametrize("name", ["hunyuan-480p", "wan-480p"])
def test_a_long_prompt_is_logged_without_being_quoted(
    folders: dict[str, Path], name: str, caplog: pytest.LogCaptureFixture
) -> None:
    recipe = tiny_recipe(name, folders[name], sampling__negative_prompt="")
    backbone = load_backbone(recipe, parts=("text",))
    for library in ("diffusers", "transformers"):
        logging.getLogger(library).addHandler(caplog.handler)
    backbone.encode_prompts(["a man jumps", "a person " + "talks " * 100 + "secretly on the beach"])
    for library in ("diffusers", "transformers"):
        logging.getLogger(library).removeHandler(caplog.handler)
    assert [r.getMessage() for r in caplog.records if r.name.startswith("magicid")] == [
        f"a prompt has {prompt_length(backbone.recipe, 'a person ' + 'talks ' * 100 + 'secretly on the beach').tokens}"
        " tokens, of which the video model reads the first 15"
    ]
    assert "beach" not in caplog.text


def test_a_prompt_is_counted_without_torch_and_needs_its_folder(tmp_path: Path) -> None:
    script = (
        "import sys; from magicid import recipe; from magicid.models.backbones.prompt_length import prompt_length;"
        "assert str(prompt_length(recipe.load('face-world'), 'a person nods')).startswith('has 3 tokens');"
        "assert 'torch' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", script], check=True)
    with pytest.raises(BackboneError, match="no model folder"):
        prompt_length(tiny_recipe("wan-480p", tmp_path / "absent"), "a man jumps")


def test_a_tokenizer_without_tokenizer_json_counts_as_its_class_does(tmp_path: Path) -> None:
    folder = published_world(tmp_path / "HunyuanVideo")
    shutil.rmtree(folder / "tokenizer")
    (folder / "tokenizer_2").rename(folder / "tokenizer")  # It has only vocab.json and merges.txt.
    settings = load("face-world", {"backbone.path": str(folder)})
    assert prompt_length(settings, "a person nods") == PromptLength(3, 18)  # Two special tokens surround the text.

"""Tests that tokenizer.json determines the tokenization, regardless of the class that a model folder names.

`as_written` rebuilds a loaded tokenizer from that file. The face world is the package's set of small models for cartoon
faces, and `world:video` is its video model. The fixture `published` exports that model in HunyuanVideo's layout, where
a byte-level tokenizer is labelled LlamaTokenizerFast. That class drops the spaces between words.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch
from transformers import AutoTokenizer, CLIPImageProcessor, CLIPProcessor, CLIPTokenizer, LlamaTokenizerFast

from magicid import recipe, storage
from magicid.errors import BackboneError, StorageError
from magicid.models.backbones import load_backbone
from magicid.models.locations import resolve
from magicid.models.tokenizers import as_written
from magicid.runs.directory import Run
from magicid.world import language
from tests.published_world import published_world

PROMPTS = [
    language.caption(action, place, class_word=word, variant=variant)
    for action in range(len(language.ACTIONS))
    for place in range(len(language.PLACES))
    for word in language.CLASS_WORDS
    for variant in range(language.VARIANTS)
][::9]
ODD = ["", " ", "  two  spaces ", "Zoë, 42 % 漢字", "line\nbreak", "don't", "👩‍🚀 waves", "1234567"]


@pytest.fixture(scope="module")
def published(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return published_world(tmp_path_factory.mktemp("published") / "HunyuanVideo")


@pytest.mark.parametrize(
    ("cls", "name"),
    [(LlamaTokenizerFast, "video/tokenizer"), (CLIPTokenizer, "video/tokenizer_2"), (AutoTokenizer, "prompt")],
)
def test_the_face_worlds_tokenizers_are_unchanged(cls: type, name: str) -> None:
    folder = resolve("world:video").parent / name
    before = cls.from_pretrained(folder)
    after = as_written(before, folder)
    settings = {"max_length": 20, "padding": "max_length", "truncation": True}
    for text in PROMPTS + ODD + ["<s> a <pad>"]:
        assert dict(after(text)) == dict(before(text))
        assert dict(after(text, **settings)) == dict(before(text, **settings))


def test_a_byte_level_tokenizer_under_llamas_class_keeps_its_spaces(published: Path) -> None:
    folder = published / "tokenizer"
    garbled = LlamaTokenizerFast.from_pretrained(folder)
    assert garbled("a b", add_special_tokens=False) == garbled("ab", add_special_tokens=False)
    tokenizer = as_written(garbled, folder)
    assert tokenizer.tokenize("a woman nods") == ["Ġa", "Ġwoman", "Ġnods"]
    assert (tokenizer.bos_token, tokenizer.pad_token, tokenizer.padding_side) == ("<|begin_of_text|>", "<pad>", "right")


def test_the_published_layout_gives_every_text_the_ids_it_was_trained_with(published: Path) -> None:
    plain, exported = (
        load_backbone(_recipe(path), parts=("text",)).pipeline for path in ("world:video", str(published))
    )
    for name in ("tokenizer", "tokenizer_2"):
        settings = {"max_length": 20, "padding": "max_length", "truncation": True}
        for text in PROMPTS + ODD:
            assert dict(getattr(exported, name)(text, **settings)) == dict(getattr(plain, name)(text, **settings)), text


def test_the_published_layout_makes_the_same_clip(published: Path) -> None:
    prompt = PROMPTS[0]
    seed = 7
    clips = []
    for path in ("world:video", str(published)):
        backbone = load_backbone(_recipe(path))
        clips.append(backbone.decode(backbone.sample([prompt], [seed])))
    assert np.array_equal(*clips)
    other = backbone.decode(backbone.sample([PROMPTS[-1]], [seed]))
    assert np.abs(other.astype(int) - clips[0]).mean() > 2


def test_a_tokenizer_that_loses_spaces_is_rejected(published: Path, tmp_path: Path) -> None:
    folder = tmp_path / "HunyuanVideo"
    shutil.copytree(published, folder)
    file = folder / "tokenizer" / "tokenizer.json"
    content = json.loads(file.read_text())
    content["pre_tokenizer"] = {"type": "Whitespace"}
    file.write_text(json.dumps(content))
    with pytest.raises(BackboneError, match="tokenizer loses the spaces between words"):
        load_backbone(_recipe(str(folder)), parts=("text",))


def test_an_older_run_with_garbled_prompts_is_readable_but_cannot_resume(published: Path, tmp_path: Path) -> None:
    for path, name in (("world:video", "world"), (str(published), "published")):
        settings = _recipe(path)
        run = Run(str(tmp_path / name))
        run.open(settings, "base")
        run.open(settings, "base")
        marker = storage.read_json(run.path("run.json"))
        del marker["text"]  # Older versions did not write this key.
        storage.write_json(run.path("run.json"), marker)
        if path == "world:video":
            run.open(settings, "base")
        else:
            with pytest.raises(StorageError, match="follow garbled text — give another --out"):
                run.open(settings, "base")
        assert run.recipe() == settings


def _recipe(path: str) -> recipe.Recipe:
    return recipe.load("face-world", {"backbone.path": path, "sampling.steps": 3})


def test_a_processor_keeps_its_class_and_gets_the_rebuilt_tokenizer(published: Path) -> None:
    folder = published / "tokenizer"
    tokenizer = LlamaTokenizerFast.from_pretrained(folder)
    processor = as_written(CLIPProcessor(CLIPImageProcessor(), tokenizer), folder)
    assert isinstance(processor, CLIPProcessor)
    assert processor(text=PROMPTS).input_ids == as_written(tokenizer, folder)(PROMPTS).input_ids


def test_a_boolean_text_mask_reaches_the_transformer_as_it_is() -> None:
    backbone = load_backbone(recipe.load("face-world", {"sampling.steps": 1}))
    model = type(backbone.model)
    with (
        mock.patch.object(model, "encode_prompt", return_value={"mask": torch.tensor([[True, False]])}),
        mock.patch.object(model, "velocity", side_effect=lambda transformer, latents, *rest: latents) as velocity,
    ):
        backbone.sample(["a person nods"], [0])
    assert velocity.call_args.args[-1]["mask"].dtype == torch.bool

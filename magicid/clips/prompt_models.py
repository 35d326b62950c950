"""Clients for the language models that write prompts: an OpenAI-compatible server or a local transformers model."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from magicid import recipe
from magicid.errors import BackboneError, RecipeError
from magicid.models.locations import resolve
from magicid.models.tokenizers import as_written
from magicid.utils import _proxies
from magicid.utils.devices import device_name

Ask = Callable[[str, int], str]  # (request, seed) -> the language model's answer

_RETRIES = 4  # The client retries with exponential backoff.
_TIMEOUT_S = 120.0
_NEW_TOKENS = 2048


def openai_model(settings: recipe.Prompts) -> Ask:
    """Return a function that queries an OpenAI-compatible server, with OPENAI_API_KEY if it is set.

    Raises:
        RecipeError: `url` or `model` is empty. The returned function also raises RecipeError if the server is
            unreachable or rejects the request.
    """
    if not settings.url or not settings.model:
        raise RecipeError("prompts.source = openai needs prompts.url and prompts.model", "set both")
    import openai

    _proxies.require_usable(RecipeError)
    client = openai.OpenAI(
        base_url=settings.url,
        api_key=os.environ.get("OPENAI_API_KEY", "none"),
        max_retries=_RETRIES,
        timeout=_TIMEOUT_S,
    )

    def ask(request: str, seed: int) -> str:
        try:
            answer = client.chat.completions.create(
                model=settings.model, messages=[{"role": "user", "content": request}], temperature=1.0, seed=seed
            )
        except openai.OpenAIError as error:
            action = "check the URL, the model name and OPENAI_API_KEY"
            if isinstance(error, openai.APIConnectionError):
                action = _proxies.with_advice(settings.url, action, error)
            raise RecipeError(f"prompts.url {settings.url} failed: {error}", action) from error
        return (answer.choices[0].message.content if answer.choices else None) or ""

    return ask


def transformers_model(settings: recipe.Prompts) -> Ask:
    """Return a function that queries a local causal language model (safetensors), using its chat template if any.

    Raises:
        RecipeError: the folder cannot be loaded.
    """
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    try:
        folder = resolve(settings.model)
        tokenizer = as_written(AutoTokenizer.from_pretrained(folder, local_files_only=True), folder)
        model: Any = AutoModelForCausalLM.from_pretrained(
            folder, local_files_only=True, use_safetensors=True, dtype="auto"
        )
    except (OSError, ValueError, KeyError, RuntimeError, BackboneError) as error:
        raise RecipeError(
            f"prompts.model {settings.model!r} is not a language model folder: {error}",
            "set prompts.model to a folder that AutoModelForCausalLM loads, with safetensors weights",
        ) from error
    device = device_name()
    model.eval().to(device)

    def ask(request: str, seed: int) -> str:
        if tokenizer.chat_template:
            messages = [{"role": "user", "content": request}]
            inputs = tokenizer.apply_chat_template(
                messages, add_generation_prompt=True, return_tensors="pt", return_dict=True
            )
        else:
            inputs = tokenizer(request, return_tensors="pt")
        inputs = inputs.to(device)
        limit = getattr(model.config, "max_position_embeddings", None) or _NEW_TOKENS
        new_tokens = min(_NEW_TOKENS, limit - inputs["input_ids"].shape[1])
        if new_tokens < 1:
            raise RecipeError(f"{settings.model} reads only {limit} tokens", "use a model with a longer context")
        with torch.random.fork_rng(), torch.no_grad():
            torch.manual_seed(seed)
            output = model.generate(
                input_ids=inputs["input_ids"],
                attention_mask=inputs["attention_mask"],
                do_sample=True,
                max_new_tokens=new_tokens,
                pad_token_id=tokenizer.pad_token_id or 0,
            )
        return str(tokenizer.decode(output[0, inputs["input_ids"].shape[1] :], skip_special_tokens=True))

    return ask

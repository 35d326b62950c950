"""Checks many requests for a run's people and pins their adapter versions, without loading a model."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property, lru_cache

from pydantic import ValidationError

from magicid import adapters
from magicid.adapters import refusals
from magicid.adapters._decisions import NotApproved
from magicid.adapters._lookup import resolve_unchecked
from magicid.clips import distillation
from magicid.errors import AdapterError, BackboneError, MagicIDError, RecipeError, StorageError
from magicid.models.backbones import base_sha256
from magicid.models.fingerprint import is_same_model
from magicid.recipe import FAST, Recipe
from magicid.utils import ids
from magicid.utils._threads import in_parallel
from magicid.videos._generation.class_words import ClassWords, fill_in
from magicid.videos._generation.defaults import MAX_STEPS
from magicid.videos._generation.options import MAX_PROMPT, VideoOptions
from magicid.videos._generation.request import MAX_PEOPLE, InvalidRequest, PinnedAdapter, PinnedVideo
from magicid.videos._generation.rules import RequestRules

OPTIONS = tuple(VideoOptions.model_fields)
_CACHED_REQUESTS = 4096


class RequestChecker:
    """Applies the endpoint's rules to requests. It looks each name up once, so the name keeps its version.

    Args:
        max_frames: The length of the longest video. 0 uses the recipe's frame count.

    Raises:
        MagicIDError: `max_frames` is too low, the video model's files are missing, or the run cannot be read.
    """

    def __init__(self, run: str, recipe: Recipe, max_frames: int = 0) -> None:
        self._run = run
        self._recipe = recipe
        self._base_sha256 = base_sha256(recipe)
        rules = RequestRules(recipe, max_frames, max(MAX_STEPS, recipe.sampling.steps), recipe.default_quality)
        self._request = lru_cache(_CACHED_REQUESTS)(rules.request)
        self._class_words = ClassWords(run)
        self._ids = {ids.key(name): name for name in adapters.list_folders(run)}
        self._found: dict[str, PinnedAdapter | MagicIDError] = {}
        self._not_approved: dict[str, PinnedAdapter] = {}  # By name: the versions whose error is `NotApproved`.

    def preload(self, names: Iterable[str]) -> None:
        """Look up names concurrently, so that `check` does not wait for the storage. Raises StorageError."""
        missing = list(set(names) - self._found.keys())
        self._found.update(zip(missing, in_parallel(self._look_up, missing), strict=True))

    def check(
        self, people: Sequence[str | None], prompt: str, options: Mapping[str, object], *, is_delivered: bool = False
    ) -> PinnedVideo:
        """Return the complete request, with the class words in its prompts.

        Args:
            people: Everyone from left to right, as `ID`, `ID@VERSION`, `ID@ALIAS`, or None for a stranger.
            is_delivered: Whether the result only identifies an existing video, so that its versions need no approval.
            options: Values of `OPTIONS`, which may be text. The default seed is 0.

        Raises:
            InvalidRequest: The people, the prompt or an option break a rule.
            AdapterError: A person has no such adapter, or it belongs to another base model.
            IdentityError: A person has not consented or was deleted.
            StorageError: The run cannot be read, which says nothing about the request.
        """
        places = self._places(people, is_delivered)
        named = tuple(adapter for adapter in places if adapter)
        _check_prompt(prompt)
        parsed = _parse(options)
        if parsed.quality == FAST:  # Without a fast mode in the recipe, the rules could not complete the request.
            self._check_fast_mode()
        if parsed.require_verified:
            self._check_verifiable(named)
        words = self._class_words.of_places(places)
        negative_prompt = fill_in(self._recipe, parsed.negative_prompt or "", words)
        request = self._request(  # Requests that differ only in their seed share an entry of the cache.
            fill_in(self._recipe, prompt, words),
            parsed.model_copy(update={"seed": None, "negative_prompt": negative_prompt}),
            len(named) if len(places) > 1 else 0,
            tuple(place for place, adapter in enumerate(places) if adapter is None),
        )
        if request.is_fast:
            self._check_fast_mode()
        return PinnedVideo(replace(request, seed=parsed.seed or 0), named)

    def _places(self, people: Sequence[str | None], is_delivered: bool) -> list[PinnedAdapter | None]:
        if len(people) > MAX_PEOPLE:
            raise InvalidRequest("people", f"people has {len(people)} entries: list at most {MAX_PEOPLE}")
        places = [None if name is None else self._pinned(name, is_delivered) for name in people]
        named = [adapter.identity_id for adapter in places if adapter]
        if not named:
            raise InvalidRequest("people", "people has no person of the run: name at least one")
        if len(set(named)) < len(named):
            raise InvalidRequest("people", "people lists a person twice: name each person once")
        return places

    def _pinned(self, name: str, is_delivered: bool) -> PinnedAdapter:
        if name not in self._found:
            self._found[name] = self._look_up(name)
        if is_delivered and name in self._not_approved:
            return self._not_approved[name]
        if isinstance(found := self._found[name], MagicIDError):
            raise found.with_traceback(None)  # Otherwise the traceback would grow with every request.
        return found

    def _look_up(self, name: str) -> PinnedAdapter | MagicIDError:
        try:
            adapter = self._resolve(name)
            refusals.check(adapter.location)
            if not is_same_model(adapters.read_manifest(adapter.location)["base_sha256"], self._base_sha256):
                raise AdapterError(f"the adapter {name} was made for another base model", "train it again on this one")
            self._class_words.of(adapter.identity_id, adapter.version)
        except StorageError:
            raise
        except NotApproved as error:
            self._not_approved[name] = PinnedAdapter(adapter.identity_id, adapter.version)
            return error
        except MagicIDError as error:
            return error
        return PinnedAdapter(adapter.identity_id, adapter.version)

    def _resolve(self, name: str) -> adapters.AdapterRef:
        """Resolve a name. Only aliases, prefixes and refusals need `resolve_unchecked`, which lists all people."""
        person, _, version = name.partition("@")
        if (identity_id := self._ids.get(ids.key(person))) is None:
            raise AdapterError(f"the run has no adapter of {person!r}", "check the id with `magicid status`")
        if version:
            found = next(
                (ref for ref in adapters.list_versions(self._run, identity_id) if ref.version == version), None
            )
        else:
            found = adapters.served_version(self._run, identity_id)
        return found or resolve_unchecked(self._run, name)

    def _check_fast_mode(self) -> None:
        if error := self._fast_mode_error:
            raise InvalidRequest("quality", f"quality `fast` is unavailable: {error.action}")

    @cached_property
    def _fast_mode_error(self) -> MagicIDError | None:
        try:
            distillation.check(self._recipe)
        except (RecipeError, BackboneError) as error:
            return error
        return None

    def _check_verifiable(self, named: Sequence[PinnedAdapter]) -> None:
        field = "require_verified"
        if self._recipe.evaluation.same_person is None:
            raise InvalidRequest(field, f"{field} needs the recogniser's threshold: set evaluation.verified")
        if any(self._class_words.is_imported(adapter.identity_id, adapter.version) for adapter in named):
            raise InvalidRequest(field, f"{field} needs photos, which an imported adapter lacks: leave it out")


def _check_prompt(prompt: str) -> None:
    if not prompt.strip():
        raise InvalidRequest("prompt", "prompt is empty: describe the video")
    if len(prompt) > MAX_PROMPT:
        raise InvalidRequest("prompt", f"prompt has more than {MAX_PROMPT} characters: shorten it")
    if "<lora:" in prompt.lower():
        raise InvalidRequest("prompt", "prompt has a <lora:...> tag, which only the endpoint reads: remove it")


def _parse(options: Mapping[str, object]) -> VideoOptions:
    try:
        return VideoOptions.model_validate(options)
    except ValidationError as error:
        first = error.errors()[0]
        field = str(first["loc"][0])
        advice = "give WIDTHxHEIGHT, such as 832x480" if field == "size" else first["msg"].replace("Input", "it")
        raise InvalidRequest(field, f"{field} is invalid: {advice}") from None

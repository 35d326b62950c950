"""Lazy loading of models that a replica can run without, such as the face recogniser."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from magicid.errors import StorageError
from serve.logs import describe

_RETRY_S = 30.0
_log = logging.getLogger("magicid.serve")


class ModelUnavailable(StorageError):
    """The storage of an optional model did not respond. The replica keeps trying to load the model."""


class OptionalModel[Model]:
    """Loads a model at its first use. After a storage outage, it retries in the background until the load succeeds.

    Args:
        name: What log messages call the model.
        load: Returns the model, or None if this replica will never have it. Raises StorageError during an outage.
        retry_s: Seconds between attempts.
    """

    def __init__(self, name: str, load: Callable[[], Model | None], *, retry_s: float = _RETRY_S) -> None:
        self._name = name
        self._load = load
        self._retry_s = retry_s
        self._lock = threading.Lock()
        self._model: Model | None = None
        self._is_loaded = self._is_retrying = False

    @classmethod
    def wrap(cls, model: OptionalModel[Model] | Model | None) -> OptionalModel[Model]:
        """Wrap an already loaded model, or None, in an `OptionalModel`. If it is already wrapped, return it as is."""
        return model if isinstance(model, OptionalModel) else cls(type(model).__name__, lambda: model)

    @property
    def is_retrying(self) -> bool:
        """Whether the model is missing because of an outage. Videos that need it should go to other replicas."""
        return self._is_retrying

    def preload(self) -> None:
        """Load the model now instead of at its first use. If its storage is unavailable, retry in the background."""
        with suppress(ModelUnavailable):
            self.get()

    def get(self) -> Model | None:
        """Return the model, or None if this replica will never have it. The first call blocks until loading ends.

        Raises:
            ModelUnavailable: The model's storage did not respond, and no retry has succeeded yet.
        """
        with self._lock:
            if not self._is_loaded and not self._is_retrying:
                try:
                    self._model = self._load()
                    self._is_loaded = True
                except StorageError as error:
                    self._log_failure(error)
                    self._is_retrying = True
                    threading.Thread(target=self._retry, name="optional-model", daemon=True).start()
            if self._is_retrying:
                raise ModelUnavailable(f"the {self._name} is not loaded yet", "see this replica's log for the cause")
            return self._model

    def _retry(self) -> None:
        while self._is_retrying:
            time.sleep(self._retry_s)
            try:
                model = self._load()
            except Exception as error:
                self._log_failure(error)
            else:
                with self._lock:
                    self._model = model
                    self._is_loaded = True
                    self._is_retrying = False

    def _log_failure(self, error: Exception) -> None:
        message = "the %s could not be loaded; videos that need it stay queued, and the next attempt is in %g s"
        _log.warning(message, self._name, self._retry_s, extra={"error": describe(error)})

"""The catalog of models that the endpoint serves: the base model and each identity's adapters."""

from serve.catalog.models import Alias, Catalog, Model, Refused, UnknownModel, absolute

__all__ = ["Alias", "Catalog", "Model", "Refused", "UnknownModel", "absolute"]

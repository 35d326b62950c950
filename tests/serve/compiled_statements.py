"""Lets the tests' databases share their compiled SQL statements. Each new engine would otherwise compile them again."""

import sqlalchemy as sa


class _SharedCache(dict):
    """A statement cache that replaces the dialect instance in each key with its class, which engines share."""

    def get(self, key, default=None):
        return super().get(_shared_key(key), default)

    def __setitem__(self, key, compiled):
        super().__setitem__(_shared_key(key), compiled)


def _shared_key(key):
    return tuple(type(part) if isinstance(part, sa.Dialect) else part for part in key)


_CACHE = _SharedCache()


def share_compiled_statements(database):
    database.engine.update_execution_options(compiled_cache=_CACHE)

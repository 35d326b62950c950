"""Compares what one node has with the run and with the endpoint's other nodes. It reuses the job's node check.

A starting Ray Serve replica checks its release of magicid, its model files and its certificate. It also checks that it
shares the database, the clip storage and the run directory: one process writes a random *marker* into each, which the
other nodes must find.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from importlib import import_module

import sqlalchemy as sa

from magicid import recipe, storage
from magicid.errors import BackboneError, RecipeError, StorageError
from magicid.models import locations
from magicid.models._fingerprint_cache import cached_fingerprint
from magicid.models.inspection.loaders import check_model
from magicid.operations._node_check import Model, NodeError, SharedFolder, describe_models, naming_node, release_error
from magicid.operations._node_check.models import VIDEO_MODEL
from magicid.runs.directory import Run
from magicid.runs.reward_models import REWARD_MODELS
from magicid.version import VERSION
from serve import served_run
from serve.database import UNAVAILABLE_ERRORS, Database, dialect_insert, outage_reason
from serve.nodes.registry import Markers
from serve.readiness import NODE_CERTIFICATE, NODE_CLIPS, NODE_DATABASE, NODE_MODEL, NODE_RELEASE, NODE_RUN
from serve.settings import ServeSettings
from serve.tables import secrets

_MARKER_ROW = "node check"
_RECOGNISER = "rewards.identity"


class NodeChecks:
    """The checks of the node named `node`. Each raises a NodeError whose code is a failure of `serve.readiness`."""

    def __init__(self, settings: ServeSettings, node: str) -> None:
        self.node = node
        self._settings = settings
        self._run = Run(settings.adapters)

    def check_release(self, expected: str) -> None:
        """Check that this process runs the release that deployed the endpoint."""
        with self._failing_as(NODE_RELEASE):
            if expected != VERSION:
                raise release_error(self.node, VERSION, expected)

    def check_certificate(self) -> None:
        """Check that this node can sign videos and images."""
        from serve.parts import open_signer

        try:
            with self._failing_as(NODE_CERTIFICATE):
                open_signer(self._settings)
        except NodeError as error:
            if self._settings.certificate:
                error.action += "; every node that runs the API or generates videos needs both files"
            raise

    def run_models(self) -> list[Model]:
        """Return the video model with which the run was started, or nothing if it has not been started."""
        with self._failing_as(NODE_RUN):
            sha256 = self._run.stored_base_sha256()
        with self._failing_as(NODE_MODEL):
            return [Model(VIDEO_MODEL, recipe.load(self._settings.recipe).backbone.path, sha256)] if sha256 else []

    def check_video_model(self, expected: Iterable[Model]) -> tuple[Model, ...]:
        """Check that this node's video model is complete and matches each expected one. Return its description."""
        cached_fingerprint.cache_clear()  # The files may have been repaired. Stored hashes are reused.
        with self._failing_as(NODE_MODEL):
            loaded = recipe.load(self._settings.recipe)
            for model in dict.fromkeys(expected):
                model.check(self.node, loaded)
            if not locations.is_remote(loaded.backbone.path):  # It may still be arriving, and would then hash wrongly.
                check_model(VIDEO_MODEL, locations.resolve(loaded.backbone.path), loaded.backbone.kind)
            return describe_models(loaded, {VIDEO_MODEL: loaded.backbone.path})

    def check_recogniser(self) -> None:
        """Compare the face recogniser with the run's. The endpoint works without one, so it may be unavailable."""
        with self._failing_as(NODE_MODEL), suppress(BackboneError, RecipeError, StorageError):
            sha256 = storage.read_json(self._run.path(REWARD_MODELS)).get("identity")
            loaded = recipe.load(self._settings.recipe)
            if sha256 and (location := loaded.rewards.identity) == self._run.recipe().rewards.identity:
                expected = Model(_RECOGNISER, location, sha256)
                if expected not in describe_models(loaded, {_RECOGNISER: location}):
                    expected.check(self.node, loaded)

    def import_database_code(self) -> None:
        """Import what `connect` needs. A slow node takes seconds for that, which must not count as the database's."""
        import_module("serve.parts")

    def connect(self) -> None:
        """Check that the database can be opened, which also migrates it."""
        with self._failing_as(NODE_DATABASE):
            self._database()

    def check_served_run(self) -> None:
        """Check that the run belongs to the database, and that no migration has replaced it."""
        with self._failing_as(NODE_RUN):
            served_run.check(self._database(), self._run.location)

    def check_database(self, markers: Markers) -> None:
        """Check that this node's database holds the marker."""
        with self._failing_as(NODE_DATABASE):
            database = self._database()
            with database.reading() as connection:
                found = connection.scalar(sa.select(secrets.c.value).where(secrets.c.name == _MARKER_ROW))
            if found != markers.database.encode():
                database.close()  # After a repair, the same URL leads to another file or server.
                problem = f"node {self.node} does not share the database {database.name} with node {markers.node}"
                raise NodeError(problem, "name one PostgreSQL server that all nodes reach in database=URL")

    def check_clips(self, markers: Markers) -> None:
        """Check that this node's clip storage holds the marker, and that the node can write there."""
        with self._failing_as(NODE_CLIPS):
            if not markers.clips:
                raise NodeError(f"node {markers.node} has not written to `clips`", "check its access to that storage")
            markers.clips.check(self.node)
            storage.check_writable(self._settings.clips_location)

    def check_run(self, markers: Markers) -> None:
        """Check that this node's run holds the marker or, if the run is read-only, the same `run.json`."""
        with self._failing_as(NODE_RUN):
            if markers.run:
                markers.run.check(self.node)
            elif self._run_sha256() != markers.run_sha256:
                name = storage.public_name(self._run.location)
                problem = f"node {self.node} has another run at adapters {name} than node {markers.node}"
                raise NodeError(problem, "mount the same run on every node, or use a URL such as s3://bucket/run")

    def write_markers(self, previous: Markers | None) -> Markers:
        """Write new markers, which no copy of the stores has. A store that cannot be written keeps its previous one."""
        markers = previous.model_copy(update={"node": self.node}) if previous else Markers(node=self.node)
        with suppress(StorageError):
            markers.clips = SharedFolder.mark("clips", self._settings.clips_location)
        try:
            markers.run = SharedFolder.mark("adapters", self._run.location)
        except StorageError:
            with suppress(StorageError):
                markers.run_sha256 = self._run_sha256()
        with suppress(StorageError, *UNAVAILABLE_ERRORS):
            markers.database = self._mark_database()
        return markers

    def _database(self) -> Database:
        from serve.parts import open_database  # This imports the whole API, which the photo check does not need.

        return open_database(self._settings.database_url)

    def _mark_database(self) -> str:
        marker = uuid.uuid4().hex
        with self._database().session() as connection:
            insert = dialect_insert(connection, secrets).values(name=_MARKER_ROW, value=marker.encode())
            connection.execute(insert.on_conflict_do_update(index_elements=["name"], set_={"value": marker.encode()}))
        return marker

    def _run_sha256(self) -> str:
        return storage.sha256_stream(self._run.path("run.json")) if self._run.has("run.json") else ""

    @contextmanager
    def _failing_as(self, failure: str) -> Iterator[None]:
        try:
            with naming_node(self.node, failure):
                try:
                    yield
                except UNAVAILABLE_ERRORS as error:
                    raise StorageError(outage_reason(error), "check that the database is running") from error
        except NodeError as error:
            error.code = failure
            raise

"""An endpoint with an instant job, which can be restarted on another run with the same database."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from starlette.testclient import TestClient

from magicid import adapters, storage
from magicid.recipe.reading import format_overrides
from magicid.runs.directory import Run
from serve import served_run
from serve.catalog import Catalog
from serve.deletion.service import Deleter
from tests.ray_jobs import instant
from tests.serve.backup.site import Site, magicid
from tests.serve.shared_routes import create_api_with_shared_routes

# The instant job stores one photo of each person.
_OVERRIDES = instant.SMALL | {"name": "next", "sampling.steps": 3, "identities.min_photos": 1}
SUCCESSOR = ("--recipe", "face-world", *format_overrides(_OVERRIDES))


class Deployment(Site):
    """The run `old` has the manifest's `chidi` and `dana`, and the enrolled `42`, whose id is `enrolled`."""

    def __init__(self, folder: Path, **settings):
        super().__init__(folder, **settings)
        self.old = self.run.location
        self.new = str(folder / "new")
        for name in ("ada", "bruno"):
            adapters.delete(self.old, name)
            storage.remove(self.run.path("adapters", name))
        self.run.open(instant.settings(identities__min_photos=1), "base")
        self.enrolled = self.enrol(self.a)
        self.train(self.old, instant.manifest(folder, [instant.person(name, "team-a") for name in ("chidi", "dana")]))

    def train(self, location: str, manifest: str = "", **options) -> list[str]:
        """Run the job, by default for the rows of a migration, and let the endpoint see its end."""
        run = Run(location)
        if not manifest and run.has("migrated.jsonl") and storage.read_bytes(run.path("migrated.jsonl")):
            manifest = run.path("migrated.jsonl")
        published = instant.start(manifest, Path(location), run.recipe(), **options).published
        for name in run.identity_ids():
            storage.create_bytes(run.path(run.identity(name).photos[0]), f"{name} {run.recipe().name}".encode())
        for _ in range(3):
            self.reconcile(after_s=60)
        return published

    def migrate(self, *options: str, code: int = 0, back: bool = False) -> str:
        runs = (self.new, self.old) if back else (self.old, self.new)
        return magicid("migrate", *runs, *self.settings[1:], *options, code=code)

    def prepare_successor(self) -> None:
        self.migrate(*SUCCESSOR)
        self.train(self.new)

    def switch(self, *options: str, code: int = 0, back: bool = False) -> str:
        """Stop the endpoint, switch, and start it on the other run if that has succeeded."""
        self.endpoint.database.close()
        output = self.migrate("--switch", *options, code=code, back=back)
        if code == 0:
            self.serve(self.old if back else self.new)
        return output

    def serve(self, location: str) -> None:
        endpoint = self.endpoint
        served_run.check(endpoint.database, location)
        self.run = Run(location)
        settings = endpoint.settings = endpoint.settings.model_copy(update={"adapters": location})
        stores = (endpoint.database, endpoint.jobs, endpoint.tenants, endpoint.enrolments, endpoint.photos)
        endpoint.deleter = Deleter(settings, *stores, 0)
        base = served_run.base_name(settings, self.run.recipe())
        catalog = Catalog(location, base, "base", refresh_s=0, is_enrolled=endpoint.enrolments.has)
        parts = replace(endpoint.parts, catalog=catalog, deleter=endpoint.deleter)
        app = create_api_with_shared_routes(settings, parts)
        self.a, self.root = (TestClient(app, headers=client.headers) for client in (self.a, self.root))
        self.restart_dispatcher()

    def traces(self, text: str) -> list[str]:
        """Return the files of both runs that have the text in their path or in their content."""
        paths = [Path(run, name) for run in (self.old, self.new) for name in storage.list_relative(run)]
        return [str(path) for path in paths if text in str(path) or text.encode() in path.read_bytes()]

"""Random sequences of whole jobs, rejections and withdrawals, between which files are deleted and damaged.

No denied person, rejected version or damaged weights are ever served, and a finished person is trained again only on
request. As on a GPU, no two trainings write the same bytes.
"""

import itertools
import shutil
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path
from unittest.mock import patch

import pytest
from hypothesis import HealthCheck, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from magicid import adapters, storage
from magicid.adapters import _decisions
from magicid.errors import AdapterError, LeaseError, MagicIDError, ManifestError
from magicid.people import sending
from magicid.people.privacy import consent, permission
from magicid.runs import commands
from magicid.runs.directory import Run
from magicid.runs.tombstones import id_hash
from serve.catalog import Catalog
from tests.adapters.admin_tenant import ADMIN
from tests.damage import DELETIONS, damage
from tests.lifecycle.driver import weights
from tests.ray_jobs import instant

NAMES = ("ada", "bo")
ANYONE = st.sampled_from(NAMES)
PICKS = st.integers(0, 11)
STOPS = st.sampled_from([None, None, "hpo", "validation clips", "evaluation"])
FILES = [
    "training/{}/**/*.safetensors",
    "adapters/{}/*/*.safetensors",
    "adapters/{}/*/manifest.json",
    "adapters/{}/aliases.json",
]


class LostFiles(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.cleanup = ExitStack()
        self.folder = Path(self.cleanup.enter_context(tempfile.TemporaryDirectory()))
        self.out = self.folder / "run"
        self.run = Run(str(self.out))
        self.written = set()  # the hashes of all adapters that a training wrote
        self.rejected = set()
        self.withdrawn = set()
        self.trained = set()  # the people whom the last job trained
        self.may_train = set(NAMES)
        self.published = set()
        self.has_lost_a_record = False
        numbers = itertools.count()
        store_adapter = instant.store_adapter

        def store_unique_adapter(run, uri, _, **options):
            self.trained.add(uri.split("/")[1])
            data = weights(f"training {next(numbers)}")
            self.written.add(storage.sha256_bytes(data))
            store_adapter(run, uri, data, **options)

        self.cleanup.enter_context(patch.object(instant, "store_adapter", store_unique_adapter))

    def teardown(self):
        self.cleanup.close()

    @initialize(keeps_files=st.booleans())
    def train_everyone_and_reject_one(self, keeps_files):
        self.recipe = instant.settings(identities__require_consent=True, trainer__keep_files=keeps_files)
        self.run_a_job(None)
        assert self.served("ada")
        self.reject("ada", 0)

    def pick_version(self, name, number):
        versions = adapters.list_versions(self.run.location, name)
        return versions[-1 - number % len(versions)] if versions else None

    def versions(self):
        return [entry for name in NAMES for entry in adapters.list_manifests(self.run.location, name)]

    def served(self, name):
        """Return the manifest of the version that the endpoint would load for a name, if any."""
        catalog = Catalog(self.run.location, "model", "base", refresh_s=0)
        with suppress(MagicIDError):
            target = catalog.resolve(f"model:{name}", ADMIN, draw=1.0)
            catalog.check_permission([target])
            catalog.check_approval([target], ADMIN)
            return adapters.verify(target.location)
        return None

    @rule(stop=STOPS)
    def run_a_job(self, stop):
        people = instant.manifest(self.folder, [instant.person(name, consent="form 1") for name in NAMES])
        self.trained.clear()
        with suppress(LeaseError):
            instant.start(people, self.out, self.recipe, {stop: instant.stop})
        assert self.trained <= self.may_train - self.withdrawn
        for version, _ in self.versions():
            if version.version not in self.published:
                assert version.identity_id in self.may_train
                self.published.add(version.version)
                self.may_train.remove(version.identity_id)

    @rule()
    def submit_without_the_consent_column(self):
        people = instant.manifest(self.folder, list(map(instant.person, NAMES)))
        with suppress(ManifestError):
            sending.send(people, self.run.location, self.recipe.identities)
        assert set(permission.read(self.run.location).withdrawn) == self.withdrawn

    @rule(name=ANYONE, stop=STOPS)
    def retrain(self, name, stop):
        if name not in self.may_train:
            commands.put(self.run, commands.RETRAIN, name)
            self.may_train.add(name)
            self.run_a_job(stop)

    @rule(name=ANYONE, number=PICKS)
    def reject(self, name, number):
        if version := self.pick_version(name, number):
            _decisions.decide(self.run.location, version, _decisions.REJECTED, "reviewer")
            self.rejected.add(version.version)

    @rule(name=ANYONE)
    def change_consent(self, name):
        change = consent.grant if name in self.withdrawn else consent.withdraw
        change(self.run.location, name, "letter 2")
        self.withdrawn ^= {name}

    @rule(name=ANYONE, number=PICKS, way=st.sampled_from(sorted(DELETIONS)))
    def delete_a_version(self, name, number, way):
        if version := self.pick_version(name, number):
            with suppress(AdapterError):  # An alias points to it.
                DELETIONS[way](self.out, version)
        self.run_a_job(None)

    @rule(name=ANYONE, number=PICKS, pattern=st.sampled_from(FILES), harm=st.sampled_from([damage, Path.unlink]))
    def harm_a_file(self, name, number, pattern, harm):
        files = sorted(self.out.glob(pattern.format(name)))
        if files:
            harm(files[number % len(files)])

    @rule(folder=st.sampled_from(["ledger", "training/ada", "scored/ada"]))
    def lose_a_folder(self, folder):
        # The ledger, the training's plan and the adapter folder each know that a person is finished. One must remain.
        if folder == "scored/ada" or not self.has_lost_a_record:
            shutil.rmtree(self.out / folder, ignore_errors=True)
            self.has_lost_a_record |= folder != "scored/ada"
        self.run_a_job(None)

    @rule(name=ANYONE)
    def damage_an_adapter_before_its_publication(self, name):
        """The other rules rarely produce this order, or the next one."""
        self.retrain(name, "validation clips")
        for file in self.out.glob(f"training/{name}/hpo*/*.safetensors"):
            damage(file)
        self.run_a_job(None)

    @rule()
    def lose_the_training_files_before_an_evaluation(self):
        self.retrain("ada", "evaluation")
        self.lose_a_folder("training/ada")

    @rule(name=ANYONE)
    def damage_a_withdrawal_or_a_rejection(self, name):
        events = self.out.glob(f"consent/events/{id_hash(name)}/*") if name in self.withdrawn else ()
        for file in (*events, *self.out.glob(f"adapters/{name}/decision-*")):
            file.write_text("{")

    @invariant()
    def nothing_denied_or_damaged_is_served(self):
        for version, _ in self.versions():
            assert version.sha256 in self.written, "damaged bytes have a valid hash"
        for name in (*NAMES, *(f"{version.identity_id}@{version.version}" for version, _ in self.versions())):
            if manifest := self.served(name):
                assert manifest["identity_id"] not in self.withdrawn
                assert manifest["version"] not in self.rejected


@pytest.mark.parametrize(
    "examples", [pytest.param(6, marks=pytest.mark.slow), pytest.param(60, marks=pytest.mark.soak)]
)
def test_lost_and_damaged_files_undo_no_denial_and_start_no_training(examples):
    run_state_machine_as_test(
        seed(0)(LostFiles),
        settings=settings(max_examples=examples, stateful_step_count=20, suppress_health_check=list(HealthCheck)),
    )

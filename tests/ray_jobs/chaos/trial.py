"""One run on its own cluster, which is submitted until it is done and then compared with an undisturbed run."""

from __future__ import annotations

import random
import re
import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

from magicid.operations import status
from magicid.runs.directory import Run
from tests.hosts import Network
from tests.hosts.cluster import Cluster
from tests.hosts.host import kill_child
from tests.ray_jobs import job
from tests.ray_jobs.chaos.places import Place
from tests.ray_jobs.chaos.results import Reference, clip_names, in_flight, published, unreadable, whole

PEOPLE = job.ROOT / "examples/demo.jsonl"
SMALLEST: dict[str, object] = {
    "stills.times": 0,
    "repository.trained_clips": 4, "repository.base_clips": 4, "sampling.steps": 2, "sft.steps": 4, "hpo.steps": 8,
    "hpo.batch_size": 2, "hpo.noise_draws": 2, "hpo.validate_every": 0, "trainer.checkpoint_every": 2,
    "trainer.log_every": 1, "evaluation.clips": 0, "resources.slots": 1,
    "resources.generator.max_size": 1, "fleet.manifest_s": 2,
}  # fmt: skip
SUBMISSIONS = 5  # a run that needs more submissions fails the trial
ONE_START_S = 1800  # time limit for one submission
_NO_WORKER = re.compile("IDLE|DashboardAgent|RuntimeEnvAgent")  # killing an agent kills its raylet, a separate fault
_UNCHANGED = re.compile(r"\.mp4$|^(pairs|adapters)/|training/.*/pytorch_lora_weights\.")


@dataclass
class Outcome:
    """The result of one trial. `problems` is empty if the trial passed."""

    kind: str
    seed: int
    share: float
    what: str = ""
    submissions: int = 1
    in_flight: int = 0
    again: int = 0
    adapters: int = 0
    seconds: float = 0.0
    problems: list[str] = field(default_factory=list)


def smallest(out: str) -> list[str]:
    """Return the command line of a trial's run."""
    arguments = job.command(Path("OUT"), PEOPLE, **{k.replace(".", "__"): v for k, v in SMALLEST.items()})
    arguments[arguments.index("OUT")] = out
    return arguments


class Trial:
    """One run on its own cluster, into which faults can be injected. The hosts share `folder`."""

    def __init__(self, kind: str, seed: int, folder: Path, place: Place, arguments: Sequence[str] = ()) -> None:
        self.folder = folder
        self.place = place
        self.arguments = arguments or smallest(place.out)
        network = Network(folder)
        network.environment |= place.environment
        if port := urlsplit(place.environment.get("AWS_ENDPOINT_URL", "")).port:
            store = network.add("store")
            network.expose(store, port)
            network.environment["AWS_ENDPOINT_URL"] = f"http://{store.address}:{port}"
        self.cluster = Cluster(network)
        self.random = random.Random(f"{kind}-{seed}")
        self.outcome = Outcome(kind, seed, round(self.random.uniform(0.1, 0.9), 2))
        self.driver: subprocess.Popen[bytes] | None = None
        self.log = folder / "driver.log"
        self.before: dict[str, str] = {}  # the modification times of the files that were final at a fault

    def submit(self) -> None:
        """Start any missing nodes, and then the driver."""
        self.cluster.grow_to(2)
        with self.log.open("ab") as output:
            output.write(b"---- submitted\n")
        self.driver = self.cluster.head.popen(self.arguments, self.log)

    def close(self) -> None:
        """End the driver and all hosts."""
        if self.running:
            self.kill_driver()
        self.cluster.network.close()

    @property
    def running(self) -> bool:
        """Whether the driver process is alive."""
        return self.driver is not None and self.driver.poll() is None

    def wait_for(self, files: int) -> None:
        """Wait until the run has written `files` result files."""
        self.wait_until(lambda: self.place.made() >= files)

    def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until the condition holds. Fail if the job ends first."""
        end = time.monotonic() + ONE_START_S
        while not condition():
            assert self.running, f"the job ended early:\n{self.log.read_text()[-3000:]}"
            assert time.monotonic() < end, f"timed out:\n{self.log.read_text()[-3000:]}"
            time.sleep(0.5 if "://" in self.place.out else 0.1)  # listing a bucket takes CPU time from the job

    def inject(self, fault: Callable[[Trial], str]) -> None:
        """Inject a fault, and remember the files that were final by then."""
        self.outcome.what = "; ".join(filter(None, [self.outcome.what, fault(self)]))
        files = self.place.files()
        self.outcome.in_flight += in_flight(files)
        self.before = {name: at for name, at in files.items() if whole(name, files)} | self.before

    def to_the_end(self) -> None:
        """Wait for the driver, and resubmit until all identities are done."""
        while True:
            assert self.driver is not None
            try:
                self.driver.wait(ONE_START_S)
            except subprocess.TimeoutExpired:
                self.outcome.problems.append(f"the driver did not end in {ONE_START_S} s")
                self.kill_driver()
            found = status.read(Run(self.place.out))
            if self.driver.returncode == 0 and set(found.states) == {"done"}:
                return
            if self.outcome.submissions == SUBMISSIONS:
                states = dict(found.states)
                self.outcome.problems.append(f"not done after {SUBMISSIONS} submissions: {states}, {found.driver}")
                return
            self.outcome.submissions += 1
            self.submit()

    def kill_driver(self) -> None:
        """Send SIGKILL to the driver process only."""
        assert self.driver is not None
        kill_child(self.driver)

    def workers(self) -> list[int]:
        """Return the process ids of the actors and tasks on all nodes, in ascending order."""
        found = [item for node in self.cluster.nodes() for item in node.processes().items()]
        return sorted(pid for pid, line in found if line.startswith("ray::") and not _NO_WORKER.search(line))


def judge(trial: Trial, reference: Reference) -> None:
    """Record in the trial's outcome every difference from the undisturbed run."""
    place = trial.place
    outcome = trial.outcome
    found = published(place)
    outcome.adapters = sum(len(hashes) for hashes in found.values())
    if found != {name: [sha] for name, sha in reference.adapters.items()}:
        outcome.problems.append(f"adapters {found}, undisturbed {reference.adapters}")
    if (names := clip_names(place)) != reference.clips:
        outcome.problems.append(f"{len(names - reference.clips)} other clips, {len(reference.clips - names)} missing")
    after = place.files()
    changed = sorted(name for name, at in trial.before.items() if _UNCHANGED.search(name) and after.get(name) != at)
    outcome.again = sum(name.endswith(".mp4") for name in changed)
    if changed:
        outcome.problems.append(f"made again: {', '.join(changed[:5])}")
    outcome.problems += unreadable(place, after)

"""Fault injection: a run that suffers a fault at a random moment must produce the same results as an undisturbed run.

    python -m tests.ray_jobs.chaos runs/chaos.md     # runs the trials that the table does not have yet

A trial starts a Ray cluster with a head and two workers (`nodes.py`), and the smallest face-world run of two people.
It injects one fault once a seeded fraction of the run's files exists. If the driver exits before the work is done, the
trial submits the same command again. Finally it compares the results with those of an undisturbed run.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from magicid import adapters, storage
from magicid.clips import mp4 as clips
from magicid.operations import status
from magicid.runs.directory import Run
from tests.fault_proxy import RESET, FaultProxy, fault_proxy
from tests.object_store import BUCKET, forgotten, s3_server
from tests.ray_jobs import job, nodes

PEOPLE = job.ROOT / "examples/demo.jsonl"
SMALLEST: dict[str, object] = {
    "repository.trained_clips": 4, "repository.base_clips": 4, "sampling.steps": 2, "sft.steps": 4, "hpo.steps": 8,
    "hpo.batch_size": 2, "hpo.noise_draws": 2, "hpo.validate_every": 0, "trainer.checkpoint_every": 2,
    "trainer.log_every": 1, "evaluation.clips": 0, "resources.slots": 1,
    "resources.generator.max_size": 1, "fleet.manifest_s": 2,
}  # fmt: skip
SUBMISSIONS = 5  # a run that needs more submissions fails the trial
ONE_START_S = 1800  # time limit for one submission
# Files that a run never changes once they are written. The other files are the driver's bookkeeping.
_MADE = re.compile(r"(identities|clips|text|scored|pairs|adapters)/|training/[^/]+/[^/]+/(lora|pytorch_lora_weights)\.")
_NO_WORKER = re.compile("IDLE|DashboardAgent|RuntimeEnvAgent")  # killing an agent kills its raylet, a separate fault
_UNCHANGED = re.compile(r"\.mp4$|^(pairs|adapters)/|training/.*/pytorch_lora_weights\.")


@dataclass
class Place:
    """The location of a run, with the means to inspect it and to inject storage faults."""

    out: str
    environment: dict[str, str] = field(default_factory=dict)
    proxy: FaultProxy | None = None  # in front of the object store
    mount: Path | None = None  # a small dedicated file system

    def files(self, folder: str = "") -> dict[str, str]:
        """Return the modification time of each file in a folder of the run, by its path relative to the run."""
        fs, path = storage.open_fs(self.out)
        found = fs.find(f"{path}/{folder}".rstrip("/"), detail=True)
        return {
            name[len(path.rstrip("/")) + 1 :]: str(info.get("mtime") or info.get("LastModified"))
            for name, info in found.items()
            if not name.endswith(".partial")
        }

    def made(self) -> int:
        """Return how many result files the run has written."""
        with contextlib.suppress(OSError):
            return sum(bool(_MADE.match(name)) for name in self.files())
        return 0


@dataclass(frozen=True)
class Reference:
    """The results of an undisturbed run."""

    adapters: dict[str, str]  # the hash of each identity's only published adapter
    clips: frozenset[str]
    files: int
    seconds: float
    out: str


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
    """One run on its own cluster, into which faults can be injected."""

    def __init__(self, kind: str, seed: int, folder: Path, place: Place, arguments: Sequence[str] = ()) -> None:
        self.folder, self.place = folder, place
        self.arguments = arguments or smallest(place.out)
        self.cluster = nodes.Cluster(folder, place.environment)
        self.random = random.Random(f"{kind}-{seed}")
        self.outcome = Outcome(kind, seed, round(self.random.uniform(0.1, 0.9), 2))
        self.driver: subprocess.Popen[bytes] | None = None
        self.log = folder / "driver.log"
        self.before: dict[str, str] = {}  # the modification times of the files that were final at a fault

    def submit(self) -> None:
        """Start any missing nodes, and then the driver."""
        self.cluster.start()
        environment = {**self.cluster.environment, "PYTHONUNBUFFERED": "1", "COLUMNS": "200"}
        with self.log.open("ab") as output:
            output.write(b"---- submitted\n")
            self.driver = subprocess.Popen(
                self.arguments, cwd=job.ROOT, env=environment, stdout=output, stderr=subprocess.STDOUT,
                start_new_session=True,
            )  # fmt: skip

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
        self.driver.kill()
        self.driver.wait()

    def workers(self) -> list[int]:
        """Return the process ids of the actors and tasks on all nodes, in ascending order."""
        found = [item for node in self.cluster.nodes() for item in node.processes().items()]
        return sorted(pid for pid, line in found if line.startswith("ray::") and not _NO_WORKER.search(line))


# ---- faults: each function injects one and returns its description ------------------------------------------------


def kill_worker(trial: Trial) -> str:
    """Kill a random Ray worker: a pool's actor, a trainer's worker or controller, or one of Ray's helper actors."""
    pids = trial.workers()
    pid = trial.random.choice(pids)
    line = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")[0].decode(errors="replace")
    os.kill(pid, signal.SIGKILL)
    return line.removeprefix("ray::").split("(MapBatches")[-1].strip("() ").split(")")[0]


def kill_trainer(trial: Trial) -> str:
    """Kill a Ray Train worker."""
    found = [item for node in trial.cluster.nodes() for item in node.processes().items()]
    os.kill(next(pid for pid, line in found if "RayTrainWorker" in line), signal.SIGKILL)
    return "the process that trains"


def kill_trainers_node(trial: Trial) -> str:
    """Kill all processes of the node on which a Ray Train worker runs."""
    next(node for node in trial.cluster.workers if "RayTrainWorker" in str(node.processes())).kill()
    return "the node that trains"


def kill_raylet(trial: Trial) -> str:
    """Kill a worker node's raylet, which also ends that node's workers."""
    number = trial.random.randrange(len(trial.cluster.workers))
    for pid, line in trial.cluster.workers[number].processes().items():
        if "/raylet/raylet" in line.split(" ")[0]:
            os.kill(pid, signal.SIGKILL)
    return f"worker {number + 1} of {len(trial.cluster.workers)}"


def kill_driver(trial: Trial) -> str:
    trial.kill_driver()
    return "the job's own process"


def kill_head(trial: Trial) -> str:
    """Kill the head node, including the GCS. The driver survives and must notice the loss."""
    assert trial.cluster.head is not None
    trial.cluster.head.kill()
    return "GCS and all of the head"


def kill_cluster(trial: Trial) -> str:
    """Kill all nodes and the driver at once."""
    assert trial.driver is not None
    with contextlib.suppress(ProcessLookupError):
        os.killpg(trial.driver.pid, signal.SIGKILL)
    trial.driver.wait()
    trial.cluster.stop()
    return "all nodes and the driver"


def cut_off(trial: Trial) -> str:
    """Freeze a worker node for longer than the health check allows, and then let it continue."""
    number = trial.random.randrange(len(trial.cluster.workers))
    node, seconds = trial.cluster.workers[number], nodes.HEALTH_CHECK_S + trial.random.randrange(20)
    stopped = list(node.processes())
    for pid in stopped:
        nodes.send(pid, signal.SIGSTOP)
    time.sleep(seconds)
    for pid in stopped:
        nodes.send(pid, signal.SIGCONT)
    return f"worker {number + 1} for {seconds} s"


def fill_disk(trial: Trial) -> str:
    """Fill the run's disk completely for a while."""
    assert trial.place.mount is not None
    seconds = 5 + trial.random.randrange(25)
    filler = trial.place.mount / "filler"
    with filler.open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(b"\0" * 4096)
    time.sleep(seconds)
    filler.unlink()
    return f"for {seconds} s"


def store_errors(trial: Trial) -> str:
    """Make some or all object store requests fail or reset for a while."""
    assert trial.place.proxy is not None
    seconds, share = 10 + trial.random.randrange(40), trial.random.choice([0.2, 0.5, 1.0])
    dice = random.Random(trial.outcome.seed)
    faults: list[Any] = [
        (503, "<Error><Code>SlowDown</Code></Error>"),
        (500, "<Error><Code>InternalError</Code></Error>"),
    ]
    faults.append(RESET)
    trial.place.proxy.decide = lambda method, path: dice.choice(faults) if dice.random() < share else None
    time.sleep(seconds)
    trial.place.proxy.decide = lambda method, path: None
    return f"{share:.0%} of the requests for {seconds} s"


FAULTS: dict[str, Callable[[Trial], str]] = {
    "worker": kill_worker, "raylet": kill_raylet, "driver": kill_driver, "head": kill_head, "cluster": kill_cluster,
    "cut off": cut_off, "disk full": fill_disk, "store": store_errors,
}  # fmt: skip
TRIALS = [
    *(("worker", seed) for seed in range(1, 6)), *((kind, seed) for seed in range(1, 4) for kind in FAULTS
    if kind != "worker"), *(("store", seed) for seed in range(4, 5)),
]  # fmt: skip


# ---- a trial --------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def place_for(kind: str, folder: Path) -> Iterator[Place]:
    """Yield a run location that suits the fault: a folder, a small tmpfs, or a bucket behind a fault proxy."""
    if kind == "disk full":
        mount = folder / "disk"
        mount.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=256m", "tmpfs", str(mount)], check=True)
        try:
            yield Place(str(mount / "run"), mount=mount)
        finally:
            subprocess.run(["umount", "-l", str(mount)], check=True)
    elif kind == "store":
        with s3_server(folder / "s3.log") as environment, fault_proxy(environment["AWS_ENDPOINT_URL"]) as proxy:
            whole, before = {**environment, "AWS_ENDPOINT_URL": proxy.url}, dict(os.environ)
            os.environ.update(environment)  # this process bypasses the proxy
            try:
                with forgotten("s3"):
                    yield Place(f"s3://{BUCKET}/run", whole, proxy)
            finally:
                for name in environment:
                    os.environ.pop(name)
                os.environ.update(before)
    else:
        yield Place(str(folder / "run"))


def can_mount() -> bool:
    """Return whether this process may mount a tmpfs."""
    with tempfile.TemporaryDirectory() as folder:
        tried = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", folder], capture_output=True)
        if tried.returncode == 0:
            subprocess.run(["umount", folder], check=True)
        return tried.returncode == 0


def undisturbed(folder: Path) -> Reference:
    """Run the job without faults, and return its results."""
    folder.mkdir(parents=True, exist_ok=True)
    began = time.monotonic()
    trial = Trial("none", 0, folder, Place(str(folder / "run")))
    try:
        trial.submit()
        trial.to_the_end()
    finally:
        trial.cluster.stop()
    assert not trial.outcome.problems, trial.outcome.problems
    assert trial.outcome.submissions == 1, trial.log.read_text()[-3000:]
    return reference(trial.place, time.monotonic() - began)


def reference(place: Place, seconds: float = 0.0) -> Reference:
    """Read the results of an undisturbed run."""
    found = published(place)
    assert all(len(hashes) == 1 for hashes in found.values())
    first = {name: hashes[0] for name, hashes in found.items()}
    return Reference(first, clip_names(place), place.made(), seconds, place.out)


def run_trial(kind: str, seed: int, reference: Reference, folder: Path) -> Outcome:
    """Run one trial in an empty folder, and return its outcome."""
    folder.mkdir(parents=True, exist_ok=True)
    began = time.monotonic()
    with place_for(kind, folder) as place:
        trial = Trial(kind, seed, folder, place)
        try:
            trial.submit()
            trial.wait_for(round(trial.outcome.share * reference.files))
            trial.inject(FAULTS[kind])
            trial.to_the_end()
            judge(trial, reference)
        finally:
            if trial.driver is not None and trial.running:
                trial.kill_driver()
            trial.cluster.stop()
    trial.outcome.seconds = time.monotonic() - began
    return trial.outcome


def is_generating(trial: Trial) -> bool:
    """Return whether the run has its first clips. It must not have got as far as the pairs."""
    assert not trial.place.files("pairs")
    return len(clip_names(trial.place)) >= 4


def has_finished_sft(trial: Trial) -> bool:
    return any("/sft/pytorch_lora_weights." in name for name in trial.place.files("training"))


def has_new_hpo_checkpoint(trial: Trial) -> bool:
    """Return whether HPO has stored a checkpoint since the last fault."""
    return any("/hpo/checkpoints/" in name for name in trial.place.files("training").keys() - trial.before.keys())


TWO_FAULTS = ((is_generating, kill_driver), (has_new_hpo_checkpoint, kill_trainers_node))
FOUR_FAULTS = (
    (is_generating, kill_driver),
    (has_finished_sft, kill_raylet),
    (has_new_hpo_checkpoint, kill_trainer),
    (has_new_hpo_checkpoint, kill_driver),
)


def run_with_faults(
    faults: Sequence[tuple[Callable[[Trial], bool], Callable[[Trial], str]]],
    reference: Reference,
    folder: Path,
    place: Place,
    arguments: Sequence[str],
) -> Outcome:
    """Inject several faults into one run, each as soon as its condition holds, and return the outcome."""
    trial = Trial("in turn", 1, folder, place, arguments)
    try:
        for condition, fault in faults:
            if not trial.running:
                trial.submit()
            trial.wait_until(partial(condition, trial))
            trial.inject(fault)
        trial.to_the_end()
        judge(trial, reference)
    finally:
        if trial.running:
            trial.kill_driver()
        trial.cluster.stop()
    return trial.outcome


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


def whole(name: str, files: dict[str, str]) -> bool:
    """Return whether a file is final. An adapter's files are final once its manifest, written last, exists."""
    folder = name.rsplit("/", 1)[0]
    return not name.startswith("adapters/") or f"{folder}/manifest.json" in files


def published(place: Place) -> dict[str, list[str]]:
    """Return the hashes of the weights of all published versions, by identity id."""
    people = sorted({name.split("/")[1] for name in place.files() if name.startswith("adapters/")})
    found: dict[str, list[str]] = {}
    for person in people:
        versions = adapters.list_versions(place.out, person)
        found[person] = [storage.sha256_bytes(storage.read_bytes(version.weights)) for version in versions]
    return found


def clip_names(place: Place) -> frozenset[str]:
    """Return the file names of the finished clips."""
    return frozenset(name.rsplit("/", 1)[1] for name in place.files() if name.endswith(".mp4"))


def in_flight(files: dict[str, str]) -> int:
    """Return the number of clips that have a recorded attempt but no video yet."""
    begun = {m.group(1) for name in files if (m := re.match(r"attempts/[^/]+/([0-9a-f]{20,})\.json$", name))}
    return len(begun - {name.rsplit("/", 1)[1].removesuffix(".mp4") for name in files if name.endswith(".mp4")})


def unreadable(place: Place, files: dict[str, str]) -> list[str]:
    """Parse each file according to its format, and return a message for each one that is corrupt."""
    readers: dict[str, Callable[[str], Any]] = {
        ".parquet": storage.read_table, ".json": storage.read_json, ".safetensors": storage.read_arrays,
        ".mp4": lambda location: clips.decode_mp4(storage.read_bytes(location)),
    }  # fmt: skip
    broken = []
    for name in files:
        try:
            readers.get(Path(name).suffix, storage.read_bytes)(storage.join(place.out, name))
        except Exception as error:
            broken.append(f"{name} cannot be read: {error}")
    return broken


# ---- the table ----------------------------------------------------------------------------------------------------

HEAD = """\
| kind | seed | files made | what | submissions | adapters | clips in flight | finished clips made again | s | held |
|---|---|---|---|---|---|---|---|---|---|
"""


def as_row(outcome: Outcome) -> str:
    """Format an outcome as a row of the Markdown table."""
    held = "yes" if not outcome.problems else "**no**: " + "; ".join(outcome.problems).replace("|", "/")[:300]
    cells = [
        outcome.kind, outcome.seed, f"{outcome.share:.0%}", outcome.what, outcome.submissions, outcome.adapters,
        outcome.in_flight, outcome.again, f"{outcome.seconds:.0f}", held,
    ]  # fmt: skip
    return "| " + " | ".join(str(cell) for cell in cells) + " |\n"


def known(text: str) -> set[tuple[str, int]]:
    """Return the (kind, seed) of each trial that a table already contains."""
    return {(kind, int(seed)) for kind, seed in re.findall(r"^\| ([a-z ]+?) \| (\d+) \|", text, re.M)}


def main(table: Path, kinds: list[str]) -> None:
    """Run the trials that the table lacks, optionally only those of `kinds`, and append a row for each."""
    if not table.exists():
        table.parent.mkdir(parents=True, exist_ok=True)
        table.write_text(f"# Chaos\n\n{HEAD}")
    todo = [trial for trial in TRIALS if trial not in known(table.read_text()) and trial[0] in (kinds or FAULTS)]
    with tempfile.TemporaryDirectory(prefix="magicid-chaos-") as folder:
        reference = undisturbed(Path(folder, "undisturbed"))
        print(f"undisturbed: {reference.files} files, {reference.seconds:.0f} s", flush=True)
        for kind, seed in todo:
            try:
                outcome = run_trial(kind, seed, reference, Path(folder, f"{kind}-{seed}".replace(" ", "-")))
            except Exception as error:  # the trial could not be set up; it gets no row, so it is repeated next time
                print(f"{kind} {seed}: no trial: {type(error).__name__}: {error}", flush=True)
                continue
            print(as_row(outcome), end="", flush=True)
            with table.open("a") as file:
                fcntl.flock(file, fcntl.LOCK_EX)
                file.write(as_row(outcome))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])

"""Counts the trainers and the reservations of training stages, on a stand-in for Ray's placement of groups.

Like Ray, the stand-in grants a freed GPU to a pending reservation at once, and long before a new trainer asks for it.
`tests/ray_jobs/test_wide_cluster.py` counts the processes on real Ray.
"""

from concurrent.futures import Future, wait
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from magicid import recipe
from ray_jobs.training import slot_trainers
from ray_jobs.training.slot_trainers import SlotTrainers
from ray_jobs.training.turns import Training, Turns


class Cluster:
    def __init__(self, cleanup):
        self.gpus = 0
        self.used = 0  # by trainers, and by other work
        self.now = 0.0
        self.reservations = []
        self.stages = []
        self._cleanup = cleanup

    def reserve(self, bundles):
        grant = Future()
        self.reservations.append(
            SimpleNamespace(gpus=len(bundles), grant=grant, ready=lambda: SimpleNamespace(future=lambda: grant))
        )
        self.schedule()
        return self.reservations[-1]

    def remove(self, reservation):
        self.reservations = [other for other in self.reservations if other is not reservation]
        self.schedule()

    def free(self):
        return self.gpus - self.used - sum(each.gpus for each in self.reservations if each.grant.done())

    def schedule(self):
        free = self.free()
        for reservation in self.reservations:
            if free >= reservation.gpus and not reservation.grant.done():
                reservation.table = {"bundles_to_node_id": {0: f"node-{(self.gpus - free) // 2}"}}
                reservation.grant.set_result(None)
                free -= reservation.gpus

    def add_stage(self, people, max_gpus=None, **resources):
        settings = recipe.load("wan-480p", {f"resources.{key}": value for key, value in resources.items()})
        turns = Turns([Training(f"p{number}", "sft", 1) for number in range(people)], tries=2)
        stage = SimpleNamespace(turns=turns, exits={}, placed=set(), gpus=settings.resources.workers_per_slot)
        stage.max_gpus = max_gpus
        stage.nodes = []

        def limit(usable_gpus):
            stage.usable_gpus = usable_gpus
            return stage.max_gpus

        def start(name, node_id):
            stage.nodes.append(node_id)
            return stage.exits.setdefault(name, Future())

        trainers = SlotTrainers(settings, people, limit, start, lambda trainer: trainer.result())
        stage.trainers = self._cleanup.enter_context(trainers)
        self.stages.append(stage)
        return stage

    def poll(self, seconds=3):
        for _ in range(seconds):
            self.now += 1
            self.schedule()
            for stage in self.stages:
                stage.trainers.update(stage.turns.view())
                stage.turns.set_limit(stage.trainers.allowed)

    def place_trainers(self):
        for stage in self.stages:
            for name in sorted(stage.exits.keys() - stage.placed):
                if self.free() >= stage.gpus:
                    self.used += stage.gpus
                    stage.placed.add(name)
                    stage.turns.begin(name)
                    stage.turns.next(name, again=False)

    def settle(self):
        for _ in range(6):
            self.poll()
            self.place_trainers()

    def trainers(self):
        return [len(stage.exits) for stage in self.stages]


@pytest.fixture
def cluster(monkeypatch):
    with ExitStack() as cleanup:
        cluster = Cluster(cleanup)
        monkeypatch.setattr(slot_trainers, "placement_group", cluster.reserve)
        monkeypatch.setattr(slot_trainers, "placement_group_table", lambda reservation: reservation.table)
        monkeypatch.setattr(slot_trainers, "remove_placement_group", cluster.remove)
        monkeypatch.setattr(slot_trainers, "time", SimpleNamespace(monotonic=lambda: cluster.now))
        monkeypatch.setattr(slot_trainers, "SETTLE_S", 0)
        monkeypatch.setattr("ray.cluster_resources", lambda: {"GPU": cluster.gpus, "CPU": 8 * cluster.gpus})
        yield cluster
    assert not cluster.reservations


def test_a_stage_has_one_trainer_per_gpu_and_its_other_people_are_demand(cluster):
    cluster.gpus = 64
    stage = cluster.add_stage(248)
    cluster.settle()
    assert (cluster.trainers(), len(cluster.reservations)) == ([64], 248 - 64)
    assert stage.trainers.is_placed(stage.turns.view())
    cluster.gpus += 8
    cluster.settle()
    assert (cluster.trainers(), len(cluster.reservations)) == ([72], 248 - 72)


def test_reservations_that_are_granted_one_after_another_start_their_trainers_together(cluster, monkeypatch):
    """A handover can take a minute, so all trainers of a new node must start in the same handover."""

    def wait_for_the_next_grant(pending, *_):
        if cluster.gpus < 4:
            cluster.gpus += 1
            cluster.schedule()
        return wait(pending, timeout=0)

    cluster.add_stage(10)
    cluster.poll(1)
    monkeypatch.setattr(slot_trainers, "futures", SimpleNamespace(wait=wait_for_the_next_grant))
    cluster.poll(1)
    assert cluster.gpus == 0, "the stage must not call `wait` before a reservation is granted"
    cluster.gpus = 1
    cluster.poll(1)
    assert cluster.trainers() == [4]


def test_each_controller_prefers_the_node_of_its_reservation(cluster):
    cluster.gpus = 8  # two on each node
    cluster.used = 3
    stage = cluster.add_stage(3)
    cluster.settle()
    assert stage.nodes == ["node-1", "node-2", "node-2"]


def test_several_stages_share_the_slots(cluster):
    cluster.gpus = 6
    cluster.add_stage(4)
    cluster.add_stage(20)
    cluster.add_stage(20)
    cluster.settle()
    assert (sum(cluster.trainers()), cluster.used, len(cluster.reservations)) == (6, 6, 44 - 6)


def test_one_free_gpu_starts_one_trainer_while_other_work_holds_the_rest(cluster):
    cluster.gpus = 16
    cluster.used = 15
    first = cluster.add_stage(30)
    cluster.add_stage(30)
    cluster.poll(20)
    assert cluster.trainers() == [1, 0]
    assert not first.trainers.is_placed(first.turns.view())


def test_a_trainer_that_lost_its_gpu_to_other_work_hides_the_demand_only_for_a_while(cluster):
    cluster.gpus = 4
    cluster.used = 3
    cluster.add_stage(10)
    cluster.poll()
    cluster.used = 4
    assert not cluster.reservations
    cluster.poll(60)
    assert (cluster.trainers(), len(cluster.reservations)) == ([1], 9)


def test_a_replaced_nodes_gpus_are_left_to_the_trainers_that_lost_theirs(cluster):
    cluster.gpus = 8
    cluster.add_stage(30)
    cluster.settle()
    cluster.used -= 4
    free = []
    for _ in range(10):
        cluster.poll(1)
        free.append(cluster.free())
    assert cluster.trainers() == [8]
    assert free.count(4) >= 6


@pytest.mark.parametrize(
    ("waiting", "started", "released", "expected"),
    [(0, 1, 0, True), (3, 4, 0, True), (3, 7, 3, True), (3, 7, 2, True), (3, 3, 0, False), (3, 6, 3, False)],
)
def test_a_stage_is_placed_once_no_one_waits_or_it_fills_the_cluster(cluster, waiting, started, released, expected):
    cluster.gpus = 4
    view = SimpleNamespace(waiting=waiting, started=started, released=released)
    assert cluster.add_stage(10).trainers.is_placed(view) is expected


def test_a_stage_reserves_again_soon_after_it_has_left_a_gpu_to_an_existing_trainer(cluster):
    cluster.now = 1000
    cluster.gpus = 4
    cluster.add_stage(10)
    cluster.settle()
    cluster.gpus = 3  # Two trainers have lost their node, and one GPU has replaced it.
    cluster.used = 2
    demand = []
    for _ in range(5):
        cluster.poll(1)
        demand.append(len(cluster.reservations))
    # The stage pauses for `RETRY_S`, reserves for its six waiting people, and pauses again.
    assert (cluster.trainers(), demand) == ([4], [0, 0, 0, 6, 0])


def test_no_trainer_starts_for_an_empty_queue(cluster):
    cluster.gpus = 1
    stage = cluster.add_stage(3)
    cluster.settle()
    for person in ("p0", "p1"):
        stage.turns.end("slot-1", person)
        stage.turns.next("slot-1", again=False)
    cluster.gpus = 4
    cluster.settle()
    assert (cluster.trainers(), cluster.reservations) == ([1], [])


def test_a_trainer_that_is_loading_its_model_counts_for_one_waiting_person(cluster):
    cluster.gpus = 2
    stage = cluster.add_stage(3)
    cluster.poll()
    cluster.used = 2
    for name in stage.exits:
        stage.turns.begin(name)
    stage.turns.stop(["p2"])
    cluster.gpus = 3
    cluster.poll()
    assert cluster.trainers() == [2]


@pytest.mark.parametrize(
    ("slots", "max_gpus", "expected", "after_growth"), [(0, None, 8, 11), (0, 8, 4, 7), (3, 8, 3, 3), (0, 1, 1, 3)]
)
def test_limits_count_in_slots_and_a_stage_grows_with_its_limit_and_the_cluster(
    cluster, slots, max_gpus, expected, after_growth
):
    cluster.gpus = 16
    stage = cluster.add_stage(20, max_gpus, slots=slots, workers_per_slot=2)
    cluster.settle()
    assert cluster.trainers() == [expected]
    cluster.gpus += 6
    stage.max_gpus = max_gpus and max_gpus + 6
    cluster.settle()
    assert cluster.trainers() == [after_growth]


@pytest.mark.parametrize(("slots", "usable_gpus"), [(0, 10), (3, 6)])
def test_a_stage_asks_its_limit_for_the_gpus_of_its_running_and_waiting_people(cluster, slots, usable_gpus):
    cluster.gpus = 4
    stage = cluster.add_stage(5, slots=slots, workers_per_slot=2)
    cluster.settle()
    assert (cluster.trainers(), stage.usable_gpus) == ([2], usable_gpus)


def test_trainers_leave_between_two_people_when_the_limit_falls_and_are_replaced_when_it_rises(cluster):
    cluster.gpus = 8
    stage = cluster.add_stage(30)
    cluster.settle()
    stage.max_gpus = 5
    cluster.poll()
    assert (len(stage.turns.view().held), cluster.reservations) == (8, []), "no training is interrupted"
    for number in range(8):
        name = f"slot-{number + 1}"
        stage.turns.end(name, f"p{number}")
        if not (stage.turns.next(name, again=False) or stage.turns.expects_work()):
            stage.exits[name].set_result("")
            cluster.used -= 1
    cluster.settle()
    assert (len(stage.turns.view().held), cluster.used, cluster.trainers()) == (5, 5, [8])
    stage.max_gpus = 7
    assert stage.trainers.update(view := stage.turns.view())
    assert not stage.trainers.is_placed(view)
    cluster.settle()
    assert (len(stage.turns.view().held), cluster.used, cluster.trainers()) == (7, 7, [10])


def test_a_trainer_that_starts_after_its_limit_has_fallen_loads_no_model():
    turns = Turns([Training(name, "sft", 1) for name in ("ada", "bo")], tries=2)
    turns.next("first", again=False)
    turns.set_limit(1)
    assert (turns.begin("first"), turns.begin("second"), turns.view().released) == (True, False, 1)


def test_a_stage_ends_when_all_of_its_trainers_have_failed(cluster):
    cluster.gpus = 2
    stage = cluster.add_stage(5)
    for _ in range(10):
        cluster.poll()
        for trainer in stage.exits.values():
            if not trainer.done():
                trainer.set_result("the trainer broke")
    assert not stage.trainers.update(stage.turns.view())
    assert (cluster.trainers(), stage.trainers.problem) == ([5], "the trainer broke")

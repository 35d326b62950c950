"""In a random history, nothing that was taken down is served again, and only what a backup lacks is lost.

The model knows nothing of the implementation. Set TAKE_DOWN_SEEDS to try more histories.
"""

from __future__ import annotations

import os
import random
from dataclasses import dataclass

import pytest

from serve.api.call import Context
from serve.dispatcher import Dispatcher
from serve.tables import jobs
from tests.serve.endpoint import BASE, publish
from tests.serve.enrolment_bench import ok
from tests.serve.failing_storage import refuse_removal
from tests.serve.test_animate import VERIFIED, animate, enrol, extend
from tests.serve.test_joined_videos import Studio

STEPS = {
    "upload": 2, "create": 9, "extend": 9, "expire": 2, "take_down_video": 4, "take_down_photo": 3,
    "take_down_person": 1, "break_storage": 2, "restart": 1, "back_up": 2, "restore": 3,
}  # fmt: skip


@dataclass(frozen=True, order=True)
class Item:
    """A person, a photo or a video. Items sort by `number`, so that random ids do not change a seed's history."""

    number: int
    kind: str
    person: str
    name: str
    contains: tuple[Item, ...] = ()
    link: str = ""


class History:
    def __init__(self, folder, seed, patch):
        self.site, self.random, self.patch = Studio(folder), random.Random(seed), patch
        self.items, self.stored, self.denied, self.backups = [], set(), set(), []
        self.is_broken = False
        enrol(self.site)
        publish(self.site.endpoint.run, "cy", "team-a")
        for person in ("ada", "42", "cy", "bruno"):
            self.add("person", person, person)
        self.add("photo", "ada", "photo-0.png")
        for step in (self.upload, self.create, self.create, self.extend, self.extend, self.back_up):
            step()

    def add(self, *values):
        self.items.append(Item(len(self.items), *values))
        self.stored.add(self.items[-1])

    @property
    def served(self):
        return self.stored - self.denied

    def client(self, item):
        return self.site.b if item.person == "bruno" else self.site.a

    def pick(self, among, *kinds):
        return self.random.choice(sorted(item for item in among if item.kind in kinds) or [None])

    def upload(self):
        if any(item.name == "42" for item in self.served):
            name = f"upload-{len(self.items)}"
            ok(self.site.a.put(f"/v1/identities/42/photos/{name}", content=f"the content of {name}."))
            self.add("photo", "42", name)

    def request_from(self, item):
        client = self.client(item)
        if item.kind == "person":
            return client.post("/v1/videos", json={"model": f"{BASE}:{item.name}", "prompt": "a person nods"})
        return animate(client, item.name, item.person) if item.kind == "photo" else extend(client, item.name)

    def generate(self, source):
        if source:
            ok(self.request_from(source))
            video_id = self.site.endpoint.finish(self.site.endpoint.claim(), VERIFIED).id
            link = ok(self.client(source).get(f"/v1/videos/{video_id}"))["content_url"]
            self.add("video", source.person, video_id, (*source.contains, source), link)

    def create(self):
        self.generate(self.pick(self.served, self.random.choice(["person", "photo", "photo"])))

    def extend(self):
        self.generate(self.pick(self.served, "video"))

    def expire(self):
        if video := min((item for item in self.served if item.kind == "video"), default=None):
            endpoint = self.site.endpoint
            with endpoint.database.session() as connection:
                connection.execute(jobs.update().where(jobs.c.id == video.name).values(expires_at=1))
            Dispatcher(endpoint.settings, endpoint.jobs, None, None).expire()
            self.stored.remove(video)

    def take_down(self, kind, path):
        cascade = self.random.random() < 0.5
        sources = {part for video in self.served for part in video.contains}  # These may be gone.
        if item := self.pick(sources if cascade else self.served, kind):
            url = f"{path.format(item)}?cascade={cascade}"
            stranger = self.site.a if item.person == "bruno" else self.site.b
            assert stranger.delete(url).status_code == 404
            assert self.client(item).delete(url).status_code in ((200, 503) if self.is_broken else (200,)), url
            self.denied |= {item, *(each for each in self.items if cascade and item in each.contains)}
            self.denied |= {each for each in self.items if kind == "person" and each.person == item.name}

    def take_down_video(self):
        self.take_down("video", "/v1/videos/{0.name}")

    def take_down_photo(self):
        self.take_down("photo", "/v1/identities/{0.person}/photos/{0.name}")

    def take_down_person(self):
        self.take_down("person", "/v1/identities/{0.name}")

    def break_storage(self):
        self.is_broken = True
        videos = [item.name for item in self.items if item.kind == "video"]
        refuse_removal(self.patch, *(name for name in (*videos, "/uploads/") if self.random.random() < 0.6))

    def repair_storage(self):
        self.is_broken = False
        self.patch.undo()

    def restart(self):
        endpoint = self.site.endpoint
        endpoint.database.close()
        endpoint.app.state.context = Context(endpoint.settings, endpoint.parts)
        self.site.restart_dispatcher()
        self.site.reconcile(after_s=120)

    def back_up(self):
        self.backups.append((self.site.back_up(), set(self.stored)))

    def restore(self):
        self.repair_storage()
        lost = self.random.choice([(), ("data",), ("data",), ("run",), ("data", "run")])
        if "run" in lost:
            self.site.back_up("--only-permissions")
        self.site.lose(*lost)
        backup, stored = self.random.choice(self.backups)
        self.site.restore(backup)
        self.stored = set(stored)

    def check_list(self):
        listed = {video["id"] for video in ok(self.site.root.get("/v1/videos?limit=100"))["data"]}
        assert listed == {item.name for item in self.served if item.kind == "video"}

    def check(self, items):
        for item in sorted(items):
            client, is_served = self.client(item), item in self.served
            if item.kind == "video":
                assert self.site.root.get(item.link).status_code == (200 if is_served else 403), item
            if not is_served:
                assert self.request_from(item).status_code in (403, 404), item
            elif item.kind == "photo":
                assert f'"{item.name}"' in client.get(f"/v1/models/{BASE}:{item.person}/photos").text, item
            elif item.kind == "person":
                assert ok(client.get(f"/v1/models/{BASE}:{item.name}"))["available"], item


@pytest.mark.parametrize("seed", range(int(os.environ.get("TAKE_DOWN_SEEDS", "2"))))
def test_take_downs_stay_in_force_and_nothing_else_is_lost(tmp_path, seed):
    with pytest.MonkeyPatch.context() as patch:
        history = History(tmp_path, seed, patch)
        for step in history.random.sample(list(STEPS), sum(STEPS.values()), counts=STEPS.values()):
            print(step)
            before = history.served
            getattr(history, step)()
            history.check_list()
            history.check(history.items if step in ("restore", "restart") else before - history.served)
        history.repair_storage()
        history.restart()
        history.check(history.items)
    for item in history.denied:
        trace = {"video": item.name, "photo": f"the content of {item.name}.", "person": f"adapters/{item.name}/"}[
            item.kind
        ]
        assert history.site.traces(trace) == [], item

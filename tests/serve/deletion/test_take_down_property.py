"""In a random history, no taken-down item returns without authority, and only what a backup lacks is lost.

The model knows nothing of the implementation. Set TAKE_DOWN_SEEDS to try more histories.

A take-down is a DELETE's denial of a person, photo or video. A cascade extends it to the videos that contain the item.
The tenant `site.b` owns bruno, `site.a` owns the other people, and `site.root` is an admin. Only "42" has uploads.
"""

from __future__ import annotations

import os
import random
from contextlib import ExitStack
from dataclasses import dataclass

import pytest

from magicid.people.privacy.taken_down import load_identity
from serve.api.call import Context
from serve.dispatcher import Dispatcher
from serve.tables import jobs
from tests.serve.animation_bench import VERIFIED, animate, extend
from tests.serve.copied_photos import enrol_with_copies, sha256
from tests.serve.endpoint import BASE, publish
from tests.serve.enrolment_bench import ok
from tests.serve.failing_storage import outage, refuse_removal
from tests.serve.joined_videos import Studio

# How often each method of `History` is called in one history.
STEPS = {
    "upload": 1, "upload_again": 5, "replace_photo": 2, "create": 8, "extend": 7, "expire": 2, "take_down_video": 3,
    "take_down_photo": 6, "take_down_person": 1, "break_storage": 1, "restart": 1, "back_up": 2, "restore": 3,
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
    content: str = ""  # Only uploads have it, and a repeated upload is a new item with the same content.


class History:
    """Applies random steps to an endpoint, and models which items should be stored and which denied."""

    def __init__(self, folder, seed, patch):
        self.site = Studio(folder)
        self.random = random.Random(seed)
        self.patch = patch
        self.items = []
        self.stored = set()
        self.denied = set()
        self.backups = []
        self.is_broken = False
        self.in_force = set()  # The content, whether an admin sent it and whether it cascades, for uploads' take-downs.
        self.enrolled = enrol_with_copies(self.site)
        self.trained = [self.add("photo", "42", f"{number}.jpg", content=f"photo {number}") for number in range(3)]
        publish(self.site.endpoint.run, "cy", "team-a")
        for person in ("ada", "42", "cy", "bruno"):
            self.add("person", person, person)
        self.add("photo", "ada", "photo-0.png")
        for step in (self.upload, self.create, self.create, self.extend, self.extend, self.back_up):
            step()

    def add(self, *values, **fields):
        self.items.append(Item(len(self.items), *values, **fields))
        self.stored.add(self.items[-1])
        return self.items[-1]

    @property
    def served(self):
        return self.stored - self.denied

    def client(self, item):
        return self.site.b if item.person == "bruno" else self.site.a

    def pick(self, among, *kinds):
        return self.random.choice(sorted(item for item in among if item.kind in kinds) or [None])

    @property
    def is_enrolled(self):
        return any(item.name == "42" for item in self.served)

    def path(self, item):
        if item.kind == "video":
            return f"/v1/videos/{item.name}"
        person = f"/v1/identities/{self.enrolled.identity_id if item.person == '42' else item.person}"
        name = sha256(item.content) if item.content and item not in self.served else item.name
        return person if item.kind == "person" else f"{person}/photos/{name}"

    def count_lifts(self):
        return sum(entry.action == "photo.allow" for entry in self.site.endpoint.audit.read())

    def upload(self, name="", content=""):
        if not self.is_enrolled:
            return
        name = name or f"upload-{len(self.items)}"
        content = content or f"the content {len(self.items)}."
        is_admin = self.random.random() < 0.3
        lifts = self.count_lifts()
        client = self.site.root if is_admin else self.site.a
        earlier = {each for each in self.in_force if content in each}
        is_allowed = is_admin or not any(by_admin for _, by_admin, _ in earlier)
        response = client.put(f"/v1/identities/{self.enrolled.identity_id}/photos/{name}", content=content)
        if not (self.is_broken and response.status_code == 503):
            assert ok(response)["accepted"] == is_allowed, "only an admin's upload lifts an admin's take-down"
        assert self.count_lifts() - lifts == bool(is_allowed and earlier), "every lift has an audit entry"
        if is_allowed:
            self.in_force -= earlier
            self.stored -= {item for item in self.items if item.name == name}
            self.add("photo", "42", name, content=content)

    def upload_again(self):
        if self.in_force:
            self.upload(content=self.random.choice(sorted(self.in_force))[0])

    def replace_photo(self):
        if photo := self.pick([item for item in self.served if item.content], "photo"):
            self.upload(photo.name)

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

    def take_down(self, kind):
        cascade, is_admin, has_outage = (self.random.random() < 0.5 for _ in range(3))
        sources = {part for video in self.served for part in video.contains}  # These may be gone.
        cascaded = {content for content, by_admin, cascades in self.in_force if cascades and by_admin >= is_admin}
        sources |= {photo for photo in self.trained if self.is_enrolled and photo.content not in cascaded}
        if not (item := self.pick(sources if cascade else self.served, kind)):
            return
        url = f"{self.path(item)}?cascade={cascade}"
        before = self.served
        with ExitStack() as stack:
            for folder in ("run", "data/clips") if has_outage else ():
                stack.enter_context(outage(self.site.folder / folder))
            for other in (item, self.pick(self.served, kind) or item):  # A stranger's requests must change nothing.
                stranger = self.site.a if other.person == "bruno" else self.site.b
                assert stranger.delete(self.path(other)).status_code in ((404, 503) if has_outage else (404,))
            status = (self.site.root if is_admin else self.client(item)).delete(url).status_code
        assert status in ((200, 503) if self.is_broken or has_outage else (200,)), f"a {kind} can be taken down"
        same = {item, *(each for each in self.items if item.content and each.content == item.content)}
        self.denied |= same | {each for each in self.items if cascade and same.intersection(each.contains)}
        self.denied |= {each for each in self.items if kind == "person" and each.person == item.name}
        if item.content:
            self.in_force.add((item.content, is_admin, cascade))
        if has_outage:
            for each in sorted(before - self.served):
                response = self.site.root.get(each.link) if each.link else self.request_from(each)
                assert response.status_code in (403, 404, 503), f"an outage does not undo a {kind}'s take-down"
            self.restart()

    def take_down_video(self):
        self.take_down("video")

    def take_down_photo(self):
        self.take_down("photo")

    def take_down_person(self):
        self.take_down("person")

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
        if "data" in lost:  # Only the database knows the records that are not written yet.
            self.restart()
        if "run" in lost:
            self.site.back_up("--only-permissions")
        self.site.lose(*lost)
        backup, stored = self.random.choice(self.backups)
        self.site.restore(backup)
        kept = set() if lost else {item for item in self.served if item.kind == "photo" and item.content}
        self.stored = set(stored)
        for photo in sorted(kept - stored):  # Of two uploads with one name or content, the later one stays.
            rivals = {item for item in self.stored if item.name == photo.name or item.content == photo.content}
            if all(item < photo for item in rivals):
                self.stored = self.stored - rivals | {photo}

    def check_list(self):
        listed = {video["id"] for video in ok(self.site.root.get("/v1/videos?limit=100"))["data"]}
        assert listed == {item.name for item in self.served if item.kind == "video"}

    def check_steering(self):
        """Check which training photos remain as the references that guide a video toward the person's face."""
        if self.is_enrolled and not self.is_broken:
            copies = {photo.content: uri for photo, uri in zip(self.trained, self.enrolled.photos)}
            kept = copies.keys() - {content for content, _, _ in self.in_force}
            kept = kept or copies.keys() - {content for content, *is_strict in self.in_force if any(is_strict)}
            in_use = load_identity(self.site.run.location, self.enrolled.identity_id).photos
            assert in_use == sorted(map(copies.get, kept))

    def check(self, items):
        for item in sorted(items):
            client = self.client(item)
            is_served = item in self.served
            if item.kind == "video":
                assert self.site.root.get(item.link).status_code == (200 if is_served else 403), item
            if not is_served:
                is_replaced = any(each.name == item.name for each in self.served)
                assert is_replaced or self.request_from(item).status_code in (403, 404), item
            elif item.kind == "photo":
                assert f'"{item.name}"' in client.get(f"/v1/models/{BASE}:{item.person}/photos").text, item
            elif item.kind == "person":
                assert ok(client.get(f"/v1/models/{BASE}:{item.name}"))["available"], item


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("TAKE_DOWN_SEEDS", "2"))))
def test_take_downs_stay_in_force_and_nothing_else_is_lost(tmp_path, seed):
    with pytest.MonkeyPatch.context() as patch:
        history = History(tmp_path, seed, patch)
        for step in history.random.sample(list(STEPS), sum(STEPS.values()), counts=STEPS.values()):
            print(step)
            before = history.served
            getattr(history, step)()
            history.check_list()
            history.check_steering()
            history.check(history.items if step in ("restore", "restart") else before - history.served)
        history.repair_storage()
        history.restart()
        history.check(history.items)
    contents = [item.content for item in history.items]
    for item in history.denied:
        if item.kind != "photo" or contents.count(item.content) == 1:
            trace = {"video": item.name, "photo": item.content, "person": f"adapters/{item.name}/"}[item.kind]
            assert history.site.traces(trace) == [], item

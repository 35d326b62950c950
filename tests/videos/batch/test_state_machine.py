"""A repeated batch must not lose or regenerate a video, and a deletion must report each video that it cannot find.

A batch turns a table of requests into video files. Between its runs, Hypothesis acts as a user who edits the table and
the files. It also interrupts the batch, withdraws consent and deletes people.
"""

import itertools
import shutil
from collections import Counter
from contextlib import suppress
from types import SimpleNamespace

import pytest
from hypothesis import HealthCheck, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test

from magicid import storage
from magicid.people.privacy import consent
from magicid.videos._delivery import removal
from magicid.videos._generation.request import GenerationResult
from tests.videos.batch.conftest import Campaign
from tests.videos.batch.reviewing import delete

PEOPLE = st.sampled_from(["ada", "bruno"])
# Each row has its people and its requested file name. Two rows are identical on purpose.
ROWS = [("ada", "a"), ("ada", ""), ("ada", ""), ("bruno", "b"), ("ada+bruno", "both/c")]
# The first three actions change the table. "cut" overwrites a video, as an editor would, and "take away" removes it.
ACTIONS = ["correct", "annotate", "sort", "move", "copy", "cut", "take away"]
EDITS = st.lists(st.tuples(st.sampled_from(ACTIONS), st.integers(0, len(ROWS) - 1)), min_size=1, max_size=4)


def people_in(content):
    return content.split()[0].split("+")


class EditedBatch(RuleBasedStateMachine):
    """Runs the real batch code (`Campaign`) with a stand-in generator, and tracks which videos must exist.

    A video is a text file with its people, its prompt and a serial number, which stands for its signature.
    """

    def __init__(self, folder):
        super().__init__()
        self.campaign = Campaign(folder)
        self.campaign.make = self.make
        self.numbers = itertools.count(1000)
        self.rows = [
            SimpleNamespace(customer=str(number), people=people, file=file, prompt="nods", note="", video=None)
            for number, (people, file) in enumerate(ROWS)
        ]
        self.denied = set()
        self.undeleted_videos = set()  # the videos that were stored, and that magicid has not removed
        self.users_files = set()  # the files that the user wrote, which a batch must never overwrite
        self.generated = []  # the people and the prompt of each video that the last run generated
        self.event = None  # what disturbs the current run

    def files(self):
        return {file: file.read_text() for file in sorted(self.campaign.out.rglob("*.mp4"))}

    def make(self, video):
        """Stand in for the generator, and cause the current event."""
        if self.event == f"interrupt after {len(self.generated)}":
            raise KeyboardInterrupt
        if self.event == "withdraw" and "bruno" not in self.denied:
            consent.withdraw(self.campaign.run, "bruno")
            self.denied.add("bruno")
        people = "+".join(adapter.identity_id for adapter in video.adapters)
        self.generated.append((people, video.request.prompt))
        content = f"{people} {video.request.prompt} {next(self.numbers)}"
        return SimpleNamespace(mp4=content.encode(), result=GenerationResult(video.request.seed, 1, ()))

    def edit(self, edits):
        for action, place in edits:
            if action == "correct":
                self.rows[place].prompt = f"talks-{next(self.numbers)}"
                self.rows[place].video = None
            elif action == "annotate":
                self.rows[place].note = "" if self.rows[place].note else "approved"
            elif action == "sort":
                self.rows = self.rows[:place] + self.rows[place:][::-1]
            elif files := [file for file, content in self.files().items() if content != "cut"]:
                self.edit_file(action, files[place % len(files)])

    def edit_file(self, action, file):
        if action == "cut":
            file.write_text("cut")
            self.users_files.add(file)
        if action in ("move", "copy"):
            self.users_files.add(shutil.copy(file, self.campaign.out / f"{next(self.numbers)}.mp4"))
        if action in ("move", "take away"):
            file.unlink()

    @initialize()
    def deliver(self):
        self.repeat([], None)

    @rule(edits=EDITS, event=st.sampled_from([None, "interrupt after 0", "interrupt after 1", "withdraw"]))
    def repeat(self, edits, event):
        """Run the batch again. It may generate only missing videos, and its results must describe the files."""
        self.edit(edits)
        self.event = event
        self.generated = []
        before = self.files()
        rows_without_video = [row for row in self.rows if row.video not in before.values()]
        lines = [f"{row.people},{row.prompt},{row.file},{row.customer},{row.note}" for row in self.rows]
        is_finished = False
        with suppress(KeyboardInterrupt):
            self.campaign.generate(*lines, header="person,prompt,file,customer,note")
            is_finished = True
        after = self.files()
        assert Counter(self.generated) <= Counter((row.people, row.prompt) for row in rows_without_video)
        for file, content in before.items():
            if after[file] != content:
                assert file not in self.users_files
                self.undeleted_videos.discard(content)
        self.undeleted_videos |= {*after.values()} - {*before.values()}
        for row, result in zip(self.rows, storage.read_table(self.campaign.out / "results.parquet"), strict=True):
            if not self.denied.isdisjoint(people_in(row.people)):
                assert (result["status"], result["file"]) in [("denied", None), ("invalid", None)]
            elif result["status"] == "completed":
                content = after[self.campaign.out / result["file"]]
                assert result["sha256"] == storage.sha256_bytes(content.encode())
                assert row in rows_without_video or content == row.video
                if content != "cut":
                    assert content.split()[:2] == [row.people, row.prompt]
                    row.video = content
            else:
                assert row in rows_without_video
                assert not is_finished or after[self.campaign.out / f"videos/{row.file}.mp4"] == "cut"

    @rule(edits=EDITS, person=PEOPLE)
    def delete_person(self, edits, person):
        """Delete a person. Exactly their files must go, and the exit code is 1 if a video of them may remain."""
        self.edit(edits)
        before = self.files()
        theirs = {file: content for file, content in before.items() if person in people_in(content)}
        proof = delete(self.campaign, person)
        self.denied.add(person)
        assert self.files() == {file: content for file, content in before.items() if file not in theirs}
        assert sorted(self.campaign.out / name for name in proof.videos) == sorted(theirs)
        self.undeleted_videos -= {*theirs.values()}
        if any(person in people_in(content) for content in self.undeleted_videos):
            assert proof.code == 1
            assert proof.videos_not_found or proof.videos_changed
        elif "cut" not in before.values():
            assert proof.code == 0


@pytest.mark.parametrize(
    "examples", [pytest.param(12, marks=pytest.mark.slow), pytest.param(100, marks=pytest.mark.soak)]
)
@pytest.mark.usefixtures("campaign")
def test_no_sequence_of_edits_loses_repeats_or_hides_a_video(tmp_path_factory, monkeypatch, examples):
    monkeypatch.setattr(removal.lease, "may_still_write", lambda job: False)  # No stand-in outlives its job.
    options = settings(
        max_examples=examples, stateful_step_count=6, deadline=None, suppress_health_check=list(HealthCheck)
    )
    run_state_machine_as_test(seed(0)(lambda: EditedBatch(tmp_path_factory.mktemp("batch"))), settings=options)

"""`magicid migrate`: move a run to another place, or prepare a successor with another recipe, and switch to it.

The database's schema migrations, in `serve.migrations`, are unrelated.

steps           the command, as a list of steps
pair            checks and links the two runs
confirmations   records that a linked run is gone, renamed or a copy
mirror          copies and verifies the files that `magicid.runs.layout` declares
evidence        decides whether a record explains why the old run no longer has an adapter or a photo
stored_rows     builds the manifest row from which a successor trains a person
successor       keeps those rows up to date, and says who is ready
accounts        carries the enrolments and their charges over to a successor
queued_videos   does the same for the unfinished videos
output          describes the result and the next action

Every command must respect what a migration leaves in a run, so the library holds those parts: the links
(`magicid.runs._links`), the merge of denials (`magicid.people.privacy._linked_denials`) and a successor's memory of
earlier photos (`magicid.runs._inherited`).
"""

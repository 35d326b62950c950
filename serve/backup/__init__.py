"""Back up and restore an endpoint: its database, its videos and the parts of its run that cannot be made again.

create          `magicid backup`
restore         `magicid restore`, as a list of steps
same_run        refuses to restore into a run that is not the backup's
folders         the layout of a backup, including those that the shell commands of earlier versions made
files           copies files, and decides whether a restore keeps the file that it finds
database_copy   copies the database to and from a SQLite file; `pg_dump` reads the dumps of earlier versions
denials         keeps withdrawals, blocks and deletions in force
take_downs      removes the rows of deleted photos and videos; `take_down_archive` packs their records
archives        the format of that archive and of `deleted_people_archive`
later_rows      carries rows over from the database that a restore replaces
run_files       restores the run, without its deleted people
people, videos  make the restored rows agree with the run and with the clips
"""

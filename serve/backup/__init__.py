"""Back up and restore an endpoint: its database, its videos and the parts of its run that cannot be made again.

create          `magicid backup`
restore         `magicid restore`, as a list of steps
migration       `magicid migrate`
same_run        refuses to restore into a run that is not the backup's
other_runs      takes the denials of the backup's original run, and of the runs of a migration
folders         the layout of a backup, including those that the shell commands of earlier versions made
files           copies files, and decides whether a restore keeps the file that it finds
weights         reuses the adapters' weights of earlier backups, and replaces damaged ones
database_copy   copies the database to and from a SQLite file; `pg_dump` reads the dumps of earlier versions
denials         restores the records of withdrawals, blocks and take-downs; `serve.deletion` applies the latter
archives        the format of `take_down_archive` and `deleted_people_archive`, which pack these records
later_rows      carries rows over from the database that a restore replaces
run_files       restores the run, without its deleted people
people, videos  make the restored rows agree with the run and with the clips
"""

"""The destination of a batch of videos, which is a folder or a bucket prefix.

    videos/<file>                              the signed videos
    results.csv, results.parquet               one row for each request
    gallery.html                               the same rows, with the videos
    .magicid/run.json                          the location of the run that delivers here, and the batch's random id
    .magicid/options.json, safeguards.json     the options, policy and signer that a resumed job must repeat
    .magicid/receipts/<key>-<people>.json      each video's hash and measurements, for resuming and for deletion
    .magicid/rows/of-<people>.json             which row without a file name has which video
    .magicid/unfinished/of-<people>/           the temporary files of writes to a disk
    .magicid/versions/<id hash>.json           the versions that the job has pinned for a person
    .magicid/driver/, .magicid/lock/           the job's lease, and the lock for rewriting the results

`destination` stores the files, and `inventory` finds them again after users have moved or changed them. `opening`
starts and finishes a job's delivery, and `removal` deletes a person there.
"""

"""The meaning of each exit code, for the reference."""

EXIT_CODES = {
    0: "The command succeeded. For `run` and `submit`, at least one identity has an adapter.",
    1: "The command ran, but its result is negative: no adapter was published, the submitted job failed, or a check, "
    "verification or deletion proof found a problem.",
    2: "The arguments or the input are invalid, or the command could not continue. The message names the cause.",
    3: "`run` was interrupted, or `submit` stopped following a job that continues. Repeat the command to resume.",
    4: "With `--strict`: `run` or `submit` finished, but at least one identity failed or was rejected.",
    130: "`serve` was interrupted before it was ready.",
}

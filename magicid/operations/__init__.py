"""Operations on a run that commands, the job and the endpoint share, such as its check, status and verdicts."""

"""Experiments ("studies") that compare training methods across people, training seeds and settings.

    python -m magicid.laboratory runs/lab                 a small study that takes minutes
    python -m magicid.laboratory runs/lab --plan full     eight people, three training seeds, every method

A study trains adapters sequentially in one process, without Ray. It prepares photos, trains, measures clips and
gives verdicts with the code of a production run, so that
a `validated` variant gives the same adapter and metrics as a job without fast mode.

    people.py        creates cartoon people and photos that no shipped network was trained on
    methods.py       the manual's study plans: which methods, settings and training steps are compared
    _other_plans.py  the plans that the manual does not use
    plans.py         all plans by name
    study.py         runs a study's stages in order
    _sft_stage.py    trains the SFT adapters and the baselines
    _hpo_stage.py    trains the variants and writes their verdicts
    _evaluator.py    generates the held-out clips and submits them for measuring
    _study_folder.py names the result files and finds those that exist
    _overrides.py    rejects a variant's overrides that would not take effect
    _preparation.py  a job's photo check, masks and automatic captions
    _stills.py       a job's check of the likeness after SFT
    _verdicts.py     a job's verdict on each person, and the count of those who are ready
    training.py      SFT and preference training (HPO) on in-memory data
    rounds.py        one person's HPO rounds, with the checkpoint selection of a run
    tokens.py        the MagicMe baseline, which learns extra text tokens
    clips.py         generates the evaluation clips with an adapter
    repositories.py  generates and scores the clips from which pairs and checkpoints are chosen
    measuring.py     computes rewards and metrics in worker processes
    rows.py          stores each clip's metrics in Parquet files
    ceiling.py       measures the highest face similarity that the VAE allows
    colours.py       compares the colour flag with the traits network
    jitter.py        measures whether the motion reward favours jitter
    face_world.py    compares the base model's clips with rendered clips
    together.py      evaluates clips that show two people
    consisid.py      generates clips with the ConsisID baseline
"""

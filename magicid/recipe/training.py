"""Recipe sections for the LoRA adapter and its two training stages, SFT and preference optimization (HPO)."""

from __future__ import annotations

from typing import Annotated, Literal

import pydantic
from pydantic import Field

from magicid.recipe.hashing import AddedLater, Hash, NoEffect, NotHashed, RecipeDefault, StoredIfUsed
from magicid.recipe.section import Section

# The number of leading frames that the face-identity loss decodes. Later frames cost more, because decoding a frame
# requires all earlier ones.
FACE_LOSS_FRAMES = 9
INTACT_MOTION = 0.9  # From this share on, the motion counts as intact: another face alone changes a clip's motion.
FACE_MAX_NOISE = 0.9  # Above this noise level, the predicted clip is usually too blurred to recognise a face.
# The default time between checkpoints. With the time to write one, a lost node costs less than ten minutes of training.
CHECKPOINT_INTERVAL_S = 300.0


class Lora(Section):
    """The adapter's architecture."""

    rank: int = Field(32, ge=1, le=256, description="Rank of the LoRA matrices.")
    alpha: float = Field(32, gt=0, description="The LoRA's output is scaled by alpha / rank.")
    blocks: Literal["all", "double"] = Field(
        "all",
        description="`double` adapts only HunyuanVideo's dual-stream blocks, which is reported to preserve motion "
        "better.",
    )
    layers: Literal["attention", "all"] = Field(
        "attention",
        description="`all` also adapts the feed-forward layers, which helps a small model to learn a person.",
    )


class Sft(Section):
    """Stage 1, supervised fine-tuning (SFT) on the photos, as single frames or as still clips."""

    steps: Annotated[int, NotHashed(Hash.CHECKPOINT)] = Field(1000, ge=1, description="Number of optimizer steps.")
    learning_rate: float = Field(1e-4, gt=0, description="AdamW's learning rate.")
    weight_decay: float = Field(1e-4, ge=0, description="AdamW's weight decay.")
    batch_size: int = Field(1, ge=1, description="Clips per step, across all workers.")
    guidance_scale: float = Field(
        1.0, ge=1, description="Embedded guidance during training, for guidance-distilled models such as HunyuanVideo."
    )
    prompt: str = Field("a {class_word}", description="Caption for photos that have none.")
    captions: bool = Field(
        True, description="Train each photo with its caption from the manifest. If false, all photos use `prompt`."
    )
    auto_caption: Annotated[bool, AddedLater(), NotHashed(Hash.CHECKPOINT | Hash.STUDY)] = Field(
        False,
        description="Caption the photos that have no caption, with the model of `rewards.semantics`. The endpoint sets "
        "this for the identities that it enrols.",
    )
    moving: Annotated[int, NoEffect()] = Field(
        0,
        ge=0,
        description="Number of panned copies of each photo. It has no effect in a run; only the experiments in "
        "`magicid.laboratory` use it.",
    )
    frames: int = Field(
        0,
        ge=0,
        description="Number of frames to which each photo is repeated. 1 trains on single frames, as DreamBooth "
        "does. 0 uses the most, which `repository.frames` sets. Masked SFT always trains on single frames.",
    )
    pictures: Annotated[float, AddedLater(Hash.CHECKPOINT)] = Field(
        0.0,
        ge=0,
        lt=1,
        description="Fraction of the steps that use `picture_shift`. They train on single frames, which are much "
        "cheaper, even without `masked`. The paper uses 0.",
    )
    picture_shift: Annotated[float, AddedLater()] = Field(
        0.0,
        ge=0,
        description="Shift of the training timesteps in the steps of `pictures`, or in all steps if `frames` is 1. "
        "With a shift of 1, half of those steps are "
        "below noise level 0.5, where facial detail is learned. 0 uses `trainer.shift`.",
    )
    masked: Annotated[bool, AddedLater()] = Field(
        False,
        description="Learn only the person from each photo. Outside the person's mask, the target is the base model's "
        "prediction. All steps then train on single frames, and `pictures` decides only their noise levels.",
    )
    segmenter: Annotated[str, AddedLater(), NotHashed(Hash.CHECKPOINT)] = Field(
        "",
        description="Location of the SAM 2 model that finds the person in each photo for `masked`. If empty, the mask "
        "is an ellipse around the head, which suits only the face world.",
    )
    body_weight: Annotated[float, AddedLater(), NotHashed(Hash.CHECKPOINT)] = Field(
        0.5,
        ge=0,
        le=1,
        description="Value of the segmenter's mask on the body. The head has 1. With lower values, the adapter learns "
        "less of the person's clothes and build.",
    )
    min_likeness: Annotated[float, NotHashed(Hash.RECIPE | Hash.ROW)] = Field(
        0.0,
        ge=0,
        le=1,
        description="A person stops after SFT if the face similarity of their last stills, by the reward's recogniser, "
        "is below this value. With `stills.baseline`, the similarity must also gain this much over step 0, "
        "unless it reaches the recogniser's threshold for photos. 0 turns the check off.",
    )
    tokens: int = Field(
        0,
        ge=0,
        description="Must be 0 in a run. The experiments in `magicid.laboratory` use it for the number of learned "
        "identity tokens, as in the MagicMe method.",
    )
    seed: Annotated[int, NotHashed(Hash.STUDY)] = Field(0, description="Seed of the noise and of the data order.")
    preview: Annotated[bool, NotHashed()] = Field(
        False,
        description="Publish the SFT adapter as a marked preview while HPO is still to come. An identity that already "
        "has a finished version gets no preview.",
    )

    @property
    def trained_frames(self) -> int:
        """The frames per photo outside the steps of `pictures`: 1 with masks, and otherwise `frames`."""
        return 1 if self.masked else self.frames


SFT_KEYS_WITHOUT_EFFECT = tuple(sorted(Sft.never_hashed(Hash.RECIPE)))  # a released name


class Hpo(Section):
    """Stage 2, Hybrid Preference Optimization (HPO), a variant of Diffusion-DPO."""

    steps: Annotated[int, NotHashed(Hash.CHECKPOINT)] = Field(
        5000, ge=0, description="Number of optimizer steps. With 0, the SFT adapter is published."
    )
    learning_rate: float = Field(2e-5, gt=0, description="AdamW's learning rate.")
    decay: Annotated[float, AddedLater(Hash.CHECKPOINT)] = Field(
        0.0, ge=0, le=1, description="Final fraction of the steps, over which the learning rate falls linearly to 0."
    )
    weight_decay: float = Field(1e-4, ge=0, description="AdamW's weight decay.")
    batch_size: int = Field(1, ge=1, description="Preference pairs per step, across all workers.")
    beta: float = Field(
        2000,
        gt=0,
        description="Diffusion-DPO's beta, for errors that are averaged over channels, frames, height and width.",
    )
    anchor: float = Field(
        0.0, ge=0, description="Weight of an additional reconstruction loss on the winner. The paper uses 0."
    )
    likeness: Annotated[float, AddedLater(Hash.CHECKPOINT)] = Field(
        0.0,
        ge=0,
        description="Weight of the face-identity loss, which backpropagates the face recogniser's similarity on the"
        " adapter's own clips. The paper uses 0.",
    )
    head_colour: Annotated[float, AddedLater()] = Field(
        0.0,
        ge=0,
        description="Weight of the head-colour loss, which acts where the colours of the skin and the hair leave the "
        "range of the person's photos. It can flatten a scene's light. The paper has no such loss.",
    )
    hold: Annotated[float, NotHashed(Hash.CHECKPOINT, when=lambda hpo: not hpo.trains_on_own_clips)] = Field(
        1.0,
        ge=0,
        description="Weight of the reference loss, which keeps the prediction for those clips close to the reference "
        "adapter's.",
    )
    motion_guidance: Annotated[float, AddedLater()] = Field(
        0.0,
        ge=0,
        description="Weight of the motion guidance, which changes the reference loss's target. A person's weight "
        "is 0 if a round's starting adapter keeps at least 90% of the base model's motion, and rises with the lost "
        "motion as `fully_guided_motion` describes. It shrinks if noise could explain the lost motion. "
        "Above 0, checkpoint selection also compares with the base model. The paper uses 0.",
    )
    fully_guided_motion: Annotated[Annotated[float, Field(ge=0, lt=INTACT_MOTION)] | Literal["never"], AddedLater()] = (
        Field(
            0.5,
            description="Share of the base model's motion, below 0.9, at which a person's weight has risen linearly to "
            "`motion_guidance` and stops growing. With `never`, it equals `motion_guidance` at about two thirds of the "
            "motion and doubles if none remains, and `spare_fast_clips` weakens as more motion is lost.",
        )
    )
    prompt_contrast: Annotated[float, AddedLater()] = Field(
        0.0,
        ge=0,
        le=1,
        description="Share of the motion guidance that comes from the reference adapter itself, as the difference "
        "between its predictions for the clip's prompt and for a prompt without an action. The rest comes from the "
        "base model. Higher values keep more of the person's hair and skin, and add jitter.",
    )
    spare_fast_clips: Annotated[bool, AddedLater()] = Field(
        False,
        description="Reduce the motion guidance for clips that already move more than the person's median clip, "
        "where it would bring back the base model's hair and skin.",
    )
    pair_every: Annotated[int, AddedLater()] = Field(
        1,
        ge=1,
        description="Train on preference pairs, which cost most of HPO's time, only every N steps. If the pairs "
        "are the only loss, every step trains on them.",
    )
    reward_every: Annotated[int, AddedLater()] = Field(
        2,
        ge=1,
        description="Train on a further batch of pairs, which the extra rewards ranked, every N steps. A higher value "
        "saves time and weakens those rewards.",
    )
    reward_weight: Annotated[float, AddedLater()] = Field(
        8.0, gt=0, description="Weight of the preference loss on those pairs."
    )
    reward_beta_factor: Annotated[float, AddedLater()] = Field(
        0.04,
        gt=0,
        description="Multiplier of `beta` for those pairs. With a lower value, their gradient is smaller, but fades "
        "only at a greater distance from the reference.",
    )
    reward_shift_factor: Annotated[float, AddedLater()] = Field(
        20.0,
        gt=0,
        description="Multiplier of `trainer.shift` for those pairs. Higher values train at higher noise, where colours "
        "and layout are decided. Use 1 for a reward that rates fine detail.",
    )
    face_frames: Annotated[int, AddedLater()] = Field(
        0,
        ge=0,
        description="Number of leading frames of a clip that the transformer processes for the face-identity and "
        "reference losses. The face-identity loss decodes only the first nine. 0 uses the whole clip.",
    )
    face_max_noise: Annotated[float, AddedLater()] = Field(
        FACE_MAX_NOISE,
        gt=0.1,
        le=1,
        description="Highest noise level at which the face-identity loss trains, together with the reference loss.",
    )
    error_level: Annotated[float, AddedLater()] = Field(
        0.0,
        ge=0,
        description="Lets `beta` and `hold` carry over to another model. Both multiply the model's denoising loss "
        "(its mean squared error), whose size differs between models. This key is that loss on the model for which "
        "they were tuned. HPO measures the loss on its first pairs, and multiplies both by this value divided by the "
        "measured one. 0 uses them unchanged.",
    )
    pairs_only_rate_factor: Annotated[float, AddedLater()] = Field(
        1.0,
        gt=0,
        le=1,
        description="Multiplier of the learning rate where the face-identity loss is on but cannot apply: for Wan "
        "2.2's high-noise expert, and if no clip shows a usable face. It is not used where motion guidance applies.",
    )
    static_share: float = Field(
        0.5, ge=0, le=1, description="Maximum fraction of a step's pairs that are identity pairs (P_id)."
    )
    max_grad_norm: float = Field(1.0, gt=0, description="Maximum global norm for gradient clipping.")
    noise_draws: int = Field(
        8,
        ge=0,
        description="Number of fixed (timestep, noise) draws per pair, whose reference errors are cached. 0 draws "
        "anew at every step.",
    )
    seed: Annotated[int, NotHashed(Hash.STUDY)] = Field(0, description="Seed of the noise and of the data order.")
    validate_every: Annotated[int, NotHashed(Hash.CHECKPOINT)] = Field(
        500,
        ge=0,
        description="Keep a checkpoint at this interval of steps, and publish the best one. 0 publishes the last.",
    )
    validation_clips: Annotated[int, NotHashed(Hash.CHECKPOINT)] = Field(
        2, ge=0, description="Number of clips on which each such checkpoint is scored. 0 publishes the last."
    )
    rounds: Annotated[int, AddedLater(), NotHashed(Hash.CHECKPOINT)] = Field(
        1,
        ge=1,
        le=10,
        description="Maximum number of HPO rounds. Each further round takes `steps` steps on fresh clips and pairs "
        "from the current adapter, and is given only to people below `target_likeness`. Without validation clips, "
        "there is one round.",
    )
    target_likeness: Annotated[
        float, AddedLater(Hash.RUN), NotHashed(Hash.CHECKPOINT), NotHashed(Hash.STUDY, when=lambda hpo: hpo.rounds == 1)
    ] = Field(
        1.0,
        ge=0,
        le=1,
        description="Face similarity of the validation clips, by the reward's recogniser, from which a person gets no "
        "further round. With 1, everyone gets all rounds.",
    )

    @pydantic.field_validator("face_frames")
    @classmethod
    def _covers_the_decoded_frames(cls, value: int) -> int:
        if 0 < value < FACE_LOSS_FRAMES:
            raise ValueError(f"must be 0 or at least {FACE_LOSS_FRAMES}")
        return value

    @property
    def trains_on_own_clips(self) -> bool:
        """Whether HPO also trains on single clips of the adapter, for a loss on faces or the motion guidance."""
        return bool(self.likeness or self.head_colour or self.motion_guidance)

    @property
    def validates(self) -> bool:
        """Whether a round's checkpoints are compared on validation clips."""
        return bool(self.validate_every and self.validation_clips)


class Trainer(Section):
    """Settings that SFT and HPO share."""

    zero_stage: Annotated[Literal[0, 1, 2, 3], NotHashed(Hash.CHECKPOINT)] = Field(
        2,
        description="DeepSpeed ZeRO stage. 1 shards the optimizer state across a slot's workers, 2 also the "
        "gradients and 3 also the base model.",
    )
    precision: Annotated[Literal["float32", "bfloat16"], NotHashed(Hash.CHECKPOINT)] = Field(
        "bfloat16", description="Precision of the training's arithmetic. The LoRA weights are always float32."
    )
    gradient_checkpointing: Annotated[bool, NotHashed(Hash.CHECKPOINT)] = Field(
        True,
        description="If true, each pass processes one clip, and otherwise a worker's whole batch. On a GPU, "
        "`memory.training_gib` decides which blocks are checkpointed in either case. On a CPU, true checkpoints all "
        "blocks, and false none.",
    )
    checkpoint_every: Annotated[int, RecipeDefault(0), NotHashed(Hash.CHECKPOINT)] = Field(
        100,
        ge=0,
        description="Steps between the checkpoints from which a training resumes. 0 writes one every five minutes, "
        "and applies if a recipe does not set this key.",
    )
    keep_files: Annotated[bool, StoredIfUsed(), NotHashed()] = Field(
        False,
        description="Keep all training files: each stage's last two checkpoints, HPO's adapters and the latents of "
        "held-out clips. Otherwise, a job removes the checkpoints after their stage and HPO's adapters after the "
        "evaluation, and does not store those latents.",
    )
    log_every: Annotated[int, NotHashed(Hash.CHECKPOINT)] = Field(10, ge=1, description="Steps between log rows.")
    shift: float = Field(
        7.0,
        gt=0,
        description="Shift of the training timesteps. If not given, it is the model's default sampling shift.",
    )
    noise_range: Annotated[tuple[float, float], AddedLater(Hash.CHECKPOINT)] = Field(
        (0.0, 1.0), description="Range of the noise levels to train on, from 0 (clean) to 1 (pure noise)."
    )

    @pydantic.field_validator("noise_range")
    @classmethod
    def _lies_within(cls, value: tuple[float, float]) -> tuple[float, float]:
        if not 0 <= value[0] < value[1] <= 1:
            raise ValueError("two numbers from 0 to 1, the smaller one first")
        return value


class Training(Section):
    """Export of the training curves to other tools. These settings change no result."""

    loggers: list[Literal["tensorboard", "mlflow", "wandb"]] = Field(
        [], description="Tools that receive the training curves. None of them needs an account."
    )
    folder: str = Field(
        "", description="Folder for their files. If empty, it is training/<id>/<stage>/logs in the run directory."
    )

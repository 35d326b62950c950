"""Kills one training rank, and gives random weights a face, in every process that has this folder on its path."""

import os
import signal
from pathlib import Path

import wrapt

PHOTO = Path(__file__).parents[4] / "examples" / "identities" / "ada" / "01.png"


@wrapt.when_imported("magicid.training.losses.preference")
def kill_rank_one_in_its_second_step(preference):
    """Rank 0 is then waiting for its tokens. The file $MAGICID_TEST_KILLED records the group's size and backend."""
    import torch.distributed as dist

    mark = Path(os.environ["MAGICID_TEST_KILLED"])
    plain = preference.accumulate_pair_gradients
    steps = []

    def pair_gradients(engine, *args, **kwargs):
        if steps and engine.rank == 1 and not mark.exists():
            mark.write_text(f"{engine.token_ranks} {dist.get_backend()}")
            os.kill(os.getpid(), signal.SIGKILL)
        steps.append(None)
        return plain(engine, *args, **kwargs)

    preference.accumulate_pair_gradients = pair_gradients


@wrapt.when_imported("magicid.models.backbones.pipeline")
def show_a_face(pipeline):
    """Without a face in the decoded clips, a job finds no pairs."""
    import numpy as np
    from PIL import Image

    plain = pipeline.PipelineBackbone.decode

    def decode(*args, **kwargs):
        clips = plain(*args, **kwargs)
        with Image.open(PHOTO) as photo:
            picture = np.asarray(photo.convert("RGB").resize((clips.shape[3], clips.shape[2])))
        return (0.95 * picture + 0.05 * clips).astype(np.uint8)

    pipeline.PipelineBackbone.decode = decode

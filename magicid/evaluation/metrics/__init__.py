"""Per-clip evaluation metrics. Their networks differ from those of the rewards, so training cannot exploit them.

| Column                 | Module     | Definition                                                                  |
|------------------------|------------|-----------------------------------------------------------------------------|
| `face_sim`             | faces.py   | Cosine similarity of the face to the photos; see `rewards.definition`       |
| `face_sim_missing0`    | faces.py   | Mean similarity over all frames; a frame without a face counts as 0         |
| `face_sim_first_third` | faces.py   | The same mean over the first third of the frames                            |
| `face_sim_last_third`  | faces.py   | The same mean over the last third of the frames                             |
| `face_detect_rate`     | faces.py   | Fraction of the sampled frames in which a face was detected                 |
| `face_consistency`     | faces.py   | Mean cosine similarity between the faces in two frames of the clip          |
| `colours`              | faces.py   | CIELAB colours of the skin and the hair, beside the `photo_colours`         |
| `traits`               | traits.py  | 1 if hair, skin, beard and glasses are all the person's, else 0             |
| `trait_colours`        | traits.py  | 1 if the skin's and the hair's colour are the person's, else 0              |
| `true_trait...`        | traits.py  | The same two against the renderer's parameters, in the laboratory           |
| `dynamic_degree`       | motion.py  | As in VBench: 1 if enough frame pairs have large optical flow, else 0       |
| `..._vbench`           | vbench.py  | `dynamic_degree` computed by the VBench package, if it is installed         |
| `dynamic_magnitude`    | motion.py  | Mean of the top 5% of flow magnitudes, scaled to a shorter side of 256 px   |
| `head_motion`          | pose.py    | Path length of the smoothed head pose, in half head heights per second      |
| `temporal_flickering`  | flicker.py | As in VBench: 1 - mean absolute difference between consecutive frames       |
| `warp_error`           | flicker.py | Frame difference that remains after motion compensation, in grey levels     |
| `temporal_consistency` | clip.py    | Mean cosine similarity between the embeddings of adjacent frames            |
| `clip_t`, `clip_i`     | clip.py    | 100 x cosine similarity of the frames to the prompt, and to the photos      |
| `siglip_t`, `siglip_i` | clip.py    | As `clip_t` and `clip_i`, if `evaluation.clip` is a SigLIP model            |
| `action`, `place`      | actions.py | 1 if the classifier recognises the prompt's action or place, else 0         |
| `prompt_score`         | actions.py | P(action) x P(place) for the prompt's action and place                      |
| `video_features`       | video.py   | Feature vector for the Fréchet video distance                               |

The `Metrics` class computes all of these columns from a single decoding of each clip. No metric needs Ray.
"""

from magicid.evaluation.metrics.sample import Sample
from magicid.evaluation.metrics.suite import COLUMNS, Metrics

__all__ = ["COLUMNS", "Metrics", "Sample"]

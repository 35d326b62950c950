"""Make decoding and HPO run out of GPU memory until their lossless setting is on: see ../test_full_gpu.py."""

import wrapt


def require_setting(module, method, setting):
    def call(function, instance, args, kwargs):
        import torch

        if not getattr(instance.recipe.memory, setting):
            raise torch.OutOfMemoryError("CUDA out of memory")
        return function(*args, **kwargs)

    wrapt.register_post_import_hook(lambda imported: wrapt.wrap_function_wrapper(imported, method, call), module)


require_setting("magicid.models.backbones.pipeline", "PipelineBackbone.decode", "offload_text_encoder")
require_setting("ray_jobs.training.worker", "TrainingWorker._hpo", "offload_activations")

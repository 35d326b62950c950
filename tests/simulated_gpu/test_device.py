"""The simulated GPU rejects what CUDA rejects, allows what CUDA allows, and counts its memory.

It is a custom torch device, `DEVICE`, that computes with the CPU's kernels, so that tests find device errors on a
machine without a GPU.
"""

import pytest
import torch
from torch.nn import functional as F

from magicid.models.backbones import load_backbone
from magicid.video_models import wan21
from tests.simulated_gpu import build
from tests.simulated_gpu.device import DEVICE, allocated_bytes, set_memory_limit, take_peak_bytes
from tests.simulated_gpu.shapes_only import GIB, ShapesOnly
from tests.tiny_models import tiny_recipe

INDEX = torch.tensor([0])
REJECTED = {
    "sum across devices": (lambda gpu, cpu: gpu + cpu, "same device"),
    "product across devices": (lambda gpu, cpu: cpu @ gpu, "same device"),
    "concatenation across devices": (lambda gpu, cpu: torch.cat([gpu, cpu]), "same device"),
    "numpy": (lambda gpu, cpu: gpu.numpy(), "to numpy"),
    "CPU generator": (lambda gpu, cpu: torch.randn(2, device=DEVICE, generator=torch.Generator()), "generator"),
    "GPU index into a CPU tensor": (lambda gpu, cpu: cpu[INDEX.to(DEVICE)], "same device"),
    "CPU tokens in an embedding": (lambda gpu, cpu: F.embedding(INDEX, gpu), "same device"),
    "normalization of mixed types": (lambda gpu, cpu: F.layer_norm(gpu.bfloat16(), (2,), gpu[0], gpu[0]), "expected"),
}


@pytest.mark.parametrize("case", REJECTED)
def test_device_rejects_what_cuda_rejects(case):
    operation, message = REJECTED[case]
    with pytest.raises((RuntimeError, TypeError), match=message):
        operation(torch.ones(2, 2, device=DEVICE), torch.ones(2, 2))


def test_device_accepts_cpu_scalars_cpu_indices_and_copies():
    gpu = torch.zeros(2, device=DEVICE).copy_(torch.tensor([3.0, 4.0]))
    assert (gpu * torch.tensor(2.0)).tolist() == [6, 8]
    assert gpu[INDEX].tolist() == [3]
    assert torch.zeros(2).copy_(gpu).numpy().tolist() == [3, 4]


def test_autocast_follows_cudas_lists():
    values = torch.ones(2, 2, device=DEVICE)
    with torch.autocast(DEVICE.type, torch.bfloat16):
        product = values @ values
        assert (product.dtype, F.layer_norm(product, (2,)).dtype) == (torch.bfloat16, torch.float32)


def test_memory_is_counted_and_limited():
    before = allocated_bytes()
    take_peak_bytes()
    tensor = torch.empty(1000, device=DEVICE)
    assert allocated_bytes() == before + 4000
    set_memory_limit(before + 7999)
    with pytest.raises(torch.OutOfMemoryError):
        tensor + 1
    del tensor
    assert (take_peak_bytes(), take_peak_bytes()) == (before + 4000, before)


def test_shapes_only_counts_large_tensors_and_computes_small_ones():
    before = allocated_bytes()
    with ShapesOnly():
        matrix = torch.ones(2**14, 2**14, device=DEVICE)
        product = matrix @ matrix
        assert (product.shape, allocated_bytes() - before) == (matrix.shape, 2 * GIB)
        assert (torch.full((2,), 3.0, device=DEVICE) * 2).tolist() == [6, 6]


def test_a_misplaced_tensor_in_the_product_fails_only_on_the_device(folders, monkeypatch):
    statistics = wan21._statistics
    monkeypatch.setattr(wan21, "_statistics", lambda latents, vae: statistics(latents.cpu(), vae))

    def decode_on(device):
        backbone = load_backbone(tiny_recipe("wan-480p", folders["wan-480p"]), parts=("vae",), device=device)
        return backbone.decode(torch.zeros(1, *backbone.latent_shape(), device=device))

    decode_on("cpu")
    with pytest.raises(RuntimeError, match="same device"):
        decode_on(DEVICE)


def test_a_missing_compiler_is_an_error_that_names_the_remedy(monkeypatch, tmp_path):
    monkeypatch.setenv("TORCH_EXTENSIONS_DIR", str(tmp_path))
    monkeypatch.setenv("CXX", str(tmp_path / "no-compiler"))
    with pytest.raises(RuntimeError, match="apt install g"):
        build.load_library()

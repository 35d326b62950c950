"""The module `magicid.inspection.onnx_shapes` of version 0.1.0."""

from __future__ import annotations

from typing import BinaryIO

import onnx
from google.protobuf.message import DecodeError


def onnx_shapes(stream: BinaryIO, size: int) -> tuple[tuple[int, ...], int]:
    """Return the shape of a model's first input, with 0 for a dynamic axis, and the number of its outputs.

    Raises:
        ValueError: The stream's next `size` bytes are not an ONNX model with inputs and outputs.
    """
    try:
        graph = onnx.load_model_from_string(stream.read(size)).graph
    except DecodeError as error:
        raise ValueError("the file is not an ONNX model") from error
    if not graph.input or not graph.output:
        raise ValueError("the model declares no input or no output")
    return tuple(axis.dim_value for axis in graph.input[0].type.tensor_type.shape.dim), len(graph.output)

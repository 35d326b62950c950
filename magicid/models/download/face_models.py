"""Converts the permissively licensed face models from the OpenCV Zoo so that insightface can load them.

The YuNet face detector is wrapped so that it has the input and outputs of SCRFD, the detector that insightface expects.
In the SFace recogniser, two nodes are renamed so that insightface detects that the model normalises its own input.

Sources: github.com/opencv/opencv_zoo for the models, and insightface's `model_zoo/scrfd.py` and `arcface_onnx.py` for
the expected formats.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
import onnx
from google.protobuf.message import DecodeError
from onnx import TensorProto, helper, numpy_helper

from magicid.errors import BackboneError
from magicid.models.download.packs import partial_of

_SIDE = 640
_STRIDES = (8, 16, 32)
_YUNET = {f"{kind}_{stride}" for kind in ("cls", "obj", "bbox", "kps") for stride in _STRIDES}
_SCRFD = (("score", "root", 1), ("box", "sides", 4), ("points", "kps", 10))  # (output, source tensor, width)


def adapt(file: Path) -> None:
    """Convert an ONNX face model in place if insightface cannot load it as published.

    Raises:
        BackboneError: The file is neither YuNet nor an ArcFace-style recogniser.
    """
    try:
        model = onnx.load(str(file))
    except DecodeError as error:
        raise BackboneError(f"{file.name} is not an ONNX model", "run the same command again") from error
    graph = model.graph
    weights = {tensor.name for tensor in graph.initializer}  # Old ONNX files also list these as inputs.
    shapes = [
        [side.dim_value for side in value.type.tensor_type.shape.dim]
        for value in graph.input
        if value.name not in weights
    ]
    outputs = {value.name for value in graph.output}
    scaling = {node.op_type: node for node in graph.node[:8] if node.op_type in ("Sub", "Mul")}
    if outputs == _YUNET and shapes == [[1, 3, _SIDE, _SIDE]]:
        model = _as_scrfd(model)
    elif len(outputs) == len(shapes) == 1 and shapes[0][1:] == [3, 112, 112]:
        if len(scaling) < 2:
            return  # The model does not normalise its input, so insightface does.
        for operator, node in scaling.items():
            node.name = operator
    else:
        raise BackboneError(
            f"{file.name} does not have the inputs and outputs that magicid expects for this model",
            "install a newer magicid, or name another folder of face models",
        )
    partial = partial_of(file)
    onnx.save(model, str(partial))
    partial.replace(file)


def _as_scrfd(model: onnx.ModelProto) -> onnx.ModelProto:
    """Wrap the YuNet face detector so that insightface can run it as an SCRFD detector.

    The wrapped model takes RGB input normalised as (x - 127.5) / 128. SCRFD predicts two anchors per position, so each
    of YuNet's predictions is output twice.
    """
    graph = model.graph
    constants = {
        "scale": np.float32(128),
        "shift": np.float32(127.5),
        "half": np.float32(0.5),
        "bgr": np.array([2, 1, 0]),
        "first_two": np.array([0, 1]),
        "last_two": np.array([2, 3]),
        **{f"rows_{width}": np.array([-1, width]) for _, _, width in _SCRFD},
    }
    nodes = [
        helper.make_node("Mul", ["image", "scale"], ["scaled"]),
        helper.make_node("Add", ["scaled", "shift"], ["pixels"]),
        helper.make_node("Gather", ["pixels", "bgr"], ["input"], axis=1),
        *graph.node,
    ]
    for stride in _STRIDES:
        nodes += [
            helper.make_node("Mul", [f"cls_{stride}", f"obj_{stride}"], [f"both_{stride}"]),
            helper.make_node("Sqrt", [f"both_{stride}"], [f"root_{stride}"]),
            helper.make_node("Gather", [f"bbox_{stride}", "first_two"], [f"centre_{stride}"], axis=2),
            helper.make_node("Gather", [f"bbox_{stride}", "last_two"], [f"log_size_{stride}"], axis=2),
            helper.make_node("Exp", [f"log_size_{stride}"], [f"size_{stride}"]),
            helper.make_node("Mul", [f"size_{stride}", "half"], [f"reach_{stride}"]),
            helper.make_node("Sub", [f"reach_{stride}", f"centre_{stride}"], [f"before_{stride}"]),
            helper.make_node("Add", [f"reach_{stride}", f"centre_{stride}"], [f"after_{stride}"]),
            helper.make_node("Concat", [f"before_{stride}", f"after_{stride}"], [f"sides_{stride}"], axis=2),
        ]
    outputs = []
    for kind, source, width in _SCRFD:
        for stride in _STRIDES:
            name = f"{kind}_{stride}"
            nodes += [
                helper.make_node("Concat", [f"{source}_{stride}"] * 2, [f"twice_{name}"], axis=2),
                helper.make_node("Reshape", [f"twice_{name}", f"rows_{width}"], [name]),
            ]
            outputs.append(helper.make_tensor_value_info(name, TensorProto.FLOAT, [2 * (_SIDE // stride) ** 2, width]))
    weights = [*graph.initializer, *(numpy_helper.from_array(np.asarray(v), n) for n, v in constants.items())]
    image = helper.make_tensor_value_info("image", TensorProto.FLOAT, [1, 3, _SIDE, _SIDE])
    wrapped = helper.make_graph(nodes, "yunet", [image], outputs, weights)
    return helper.make_model(wrapped, opset_imports=model.opset_import, ir_version=8)

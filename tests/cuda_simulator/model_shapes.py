"""Models that compute nothing, but have the parameters and the gradient order of real ones."""

from __future__ import annotations

import torch

Shapes = dict[str, tuple[int, ...]]  # by name, in the order of the forward pass


def norm(name: str, width: int) -> Shapes:
    return {f"{name}.weight": (width,), f"{name}.bias": (width,)}


def linear(name: str, inputs: int, outputs: int) -> Shapes:
    return {f"{name}.weight": (outputs, inputs), f"{name}.bias": (outputs,)}


def convolution(name: str, inputs: int, outputs: int, size: int) -> Shapes:
    return {f"{name}.weight": (outputs, inputs, size, size)}


def resnet50() -> Shapes:
    shapes = convolution("conv1", 3, 64, 7) | norm("bn1", 64)
    inputs = 64
    for stage, (width, blocks) in enumerate(((64, 3), (128, 4), (256, 6), (512, 3)), 1):
        for block in range(blocks):
            name = f"layer{stage}.{block}"
            sizes = (inputs, width, 1), (width, width, 3), (width, 4 * width, 1)
            for number, size in enumerate(sizes, 1):
                shapes |= convolution(f"{name}.conv{number}", *size)
                shapes |= norm(f"{name}.bn{number}", size[1])
            if block == 0:
                shapes |= convolution(f"{name}.downsample.0", inputs, 4 * width, 1)
                shapes |= norm(f"{name}.downsample.1", 4 * width)
            inputs = 4 * width
    return shapes | linear("fc", 2048, 1000)


def densenet121() -> Shapes:
    shapes = convolution("features.conv0", 3, 64, 7) | norm("features.norm0", 64)
    width = 64
    for block, layers in enumerate((6, 12, 24, 16), 1):
        for layer in range(1, layers + 1):
            name = f"features.denseblock{block}.denselayer{layer}"
            shapes |= norm(f"{name}.norm1", width) | convolution(f"{name}.conv1", width, 128, 1)
            shapes |= norm(f"{name}.norm2", 128) | convolution(f"{name}.conv2", 128, 32, 3)
            width += 32
        if block < 4:
            shapes |= norm(f"features.transition{block}.norm", width)
            shapes |= convolution(f"features.transition{block}.conv", width, width // 2, 1)
            width //= 2
    return shapes | norm("features.norm5", width) | linear("classifier", width, 1000)


def bert_large() -> Shapes:
    rows = {"word": 30522, "token_type": 2, "position": 512}
    shapes: Shapes = {f"embeddings.{kind}_embeddings.weight": (rows[kind], 1024) for kind in rows}
    shapes |= norm("embeddings.LayerNorm", 1024)
    for layer in range(24):
        name = f"encoder.layer.{layer}"
        for part in ("self.query", "self.key", "self.value", "output.dense"):
            shapes |= linear(f"{name}.attention.{part}", 1024, 1024)
        shapes |= norm(f"{name}.attention.output.LayerNorm", 1024)
        shapes |= linear(f"{name}.intermediate.dense", 1024, 4096)
        shapes |= linear(f"{name}.output.dense", 4096, 1024)
        shapes |= norm(f"{name}.output.LayerNorm", 1024)
    return shapes | linear("pooler.dense", 1024, 1024)


def llama_with_lora() -> Shapes:
    """Returns Llama-3.2-1B, with an adapter of rank 16 for each projection."""

    def projection(name: str, inputs: int, outputs: int) -> Shapes:
        return {
            f"{name}_proj.base_layer.weight": (outputs, inputs),
            f"{name}_proj.lora_A.weight": (16, inputs),
            f"{name}_proj.lora_B.weight": (outputs, 16),
        }

    shapes: Shapes = {"embed_tokens.weight": (128256, 2048)}
    for layer in range(16):
        name = f"layers.{layer}"
        shapes[f"{name}.input_layernorm.weight"] = (2048,)
        for part, outputs in (("q", 2048), ("k", 512), ("v", 512), ("o", 2048)):
            shapes |= projection(f"{name}.self_attn.{part}", 2048, outputs)
        shapes[f"{name}.post_attention_layernorm.weight"] = (2048,)
        for part, *size in (("gate", 2048, 8192), ("up", 2048, 8192), ("down", 8192, 2048)):
            shapes |= projection(f"{name}.mlp.{part}", *size)
    return shapes | {"norm.weight": (2048,)}


class Layer(torch.autograd.Function):
    """Gives a parameter a gradient at the time at which a layer would."""

    @staticmethod
    def forward(context, activation, parameter):
        context.shape = parameter.shape
        return activation.view_as(activation)

    @staticmethod
    def backward(context, gradient):
        return gradient, gradient.new_zeros(context.shape)


class Model(torch.nn.Module):
    """Trains the adapters if there are any, and otherwise all parameters."""

    def __init__(self, shapes: Shapes) -> None:
        super().__init__()
        self.weights = torch.nn.ParameterList(
            torch.zeros(shape, device="cuda") for shape in shapes.values()
        )
        self.by_name = dict(zip(shapes, self.weights, strict=True))
        trained = [name for name in shapes if "lora" in name] or shapes
        self.requires_grad_(False)
        self.trainable = [self.by_name[name].requires_grad_() for name in trained]

    def forward(self) -> torch.Tensor:
        activation = torch.zeros((), device="cuda")
        for parameter in self.trainable:
            activation = Layer.apply(activation, parameter)
        return activation

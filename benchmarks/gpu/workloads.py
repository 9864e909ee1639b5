"""The models of the training steps on GPUs, with random weights and random batches."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from benchmarks.gpu.resnet import resnet50

RESNET = "ResNet-50"
LORA_RANK = 16
# The class in Transformers, and the fields of its configuration that differ from the defaults.
_LLAMA = {"tie_word_embeddings": True, "use_cache": False, "vocab_size": 49_152}
_TEXT_MODELS: dict[str, tuple[str, dict[str, Any]]] = {
    "GPT-2": ("GPT2LMHeadModel", {"use_cache": False}),
    "BERT": ("BertForSequenceClassification", {}),
    "Llama": (
        "LlamaForCausalLM",  # the sizes of SmolLM2-135M
        _LLAMA
        | {"hidden_size": 576, "intermediate_size": 1536, "num_hidden_layers": 30}
        | {"num_attention_heads": 9, "num_key_value_heads": 3},
    ),
    # It launches as many kernels as BERT, but neither the GPU nor the link limits its step.
    "narrow BERT": (
        "BertForSequenceClassification",
        {"hidden_size": 64, "num_attention_heads": 2, "intermediate_size": 128, "vocab_size": 1000},
    ),
}


class LowRankAdapter(nn.Module):
    """A frozen linear layer with a trainable update of low rank (LoRA)."""

    def __init__(self, frozen: nn.Linear) -> None:
        super().__init__()
        self.frozen = frozen
        self.down = nn.Linear(frozen.in_features, LORA_RANK, bias=False)
        self.up = nn.Linear(LORA_RANK, frozen.out_features, bias=False)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.frozen(inputs) + self.up(self.down(inputs))


@dataclass(frozen=True)
class Workload:
    """A model, and each rank's part of a batch."""

    model: str
    rows: int
    size: int  # the tokens of a row, or the width and height of an image
    uses_autocast: bool = True  # to bfloat16
    uses_lora: bool = False
    synchronizes_batch_norm: bool = False

    @property
    def needs_transformers(self) -> bool:
        return self.model != RESNET

    def build(self, device: str) -> nn.Module:
        """Returns the model, with the same weights in every call."""
        torch.manual_seed(0)
        with torch.device(device):
            if self.model == RESNET:
                return resnet50().to(memory_format=torch.channels_last)
            model = _text_model(self.model)
            if self.uses_lora:
                _add_adapters(model)
        return model

    def batch(self, ranks: int, seed: int, device: str) -> tuple[torch.Tensor, torch.Tensor]:
        """Returns the inputs and the classes of all ranks' rows."""
        generator = torch.Generator(device).manual_seed(seed)
        options = {"generator": generator, "device": device}
        rows = ranks * self.rows
        if self.model == RESNET:
            images = torch.randn(rows, 3, self.size, self.size, **options)
            inputs = images.contiguous(memory_format=torch.channels_last)
        else:
            vocabulary = _TEXT_MODELS[self.model][1].get("vocab_size", 30_000)
            inputs = torch.randint(1, vocabulary, (rows, self.size), **options)
        return inputs, torch.randint(2, (rows,), **options)

    def autocast(self, device: str) -> torch.autocast:
        return torch.autocast(device, torch.bfloat16, enabled=self.uses_autocast)

    @property
    def is_classifier(self) -> bool:
        return self.model == RESNET or "BERT" in self.model

    def loss(self, model: nn.Module, inputs: torch.Tensor, classes: torch.Tensor) -> torch.Tensor:
        """Returns the mean loss of a classifier's rows, or of a language model's tokens."""
        with self.autocast(inputs.device.type):
            if not self.is_classifier:
                return model(inputs, labels=inputs).loss
            result = model(inputs)
            return nn.functional.cross_entropy(getattr(result, "logits", result), classes)


def _text_model(name: str) -> nn.Module:
    import transformers

    transformers.logging.set_verbosity_error()
    class_name, fields = _TEXT_MODELS[name]
    kind = getattr(transformers, class_name)
    return kind(kind.config_class(**fields))


def _add_adapters(model: nn.Module) -> None:
    """Freezes the model, and adds an adapter to each projection of its layers."""
    model.requires_grad_(False)
    for name, layer in list(model.named_modules()):
        if name.endswith("_proj"):
            model.set_submodule(name, LowRankAdapter(layer))

"""Small substitutes for the models that the manual's divided calls assume, and their inputs."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import torch
from torch import nn

VOCABULARY = 5


class LanguageModel(nn.Embedding):
    """Shifts its labels and returns their mean loss, as a causal model of Transformers does."""

    def forward(self, input_ids: Any, labels: Any, attention_mask: Any = 1, **_: Any) -> Any:
        scores = super().forward(input_ids * attention_mask)[:, :-1].transpose(1, 2)
        return SimpleNamespace(loss=nn.functional.cross_entropy(scores, labels[:, 1:]))


class Encoder(nn.Embedding):
    """Returns one vector per text, which does not depend on the padding."""

    def forward(self, input_ids: Any, attention_mask: Any) -> torch.Tensor:
        return (super().forward(input_ids) * attention_mask[..., None]).sum(1)


class Detector(nn.Linear):
    """Takes a list of images of different sizes, and returns a list of their boxes."""

    def forward(self, images: Any) -> Any:
        return list(map(super().forward, images))


def example_models() -> dict[str, Any]:
    """Returns the models and their inputs by name. They are equal if the seeds are."""
    mask = torch.arange(9) < torch.tensor([9, 2, 3, 2, 6])[:, None]
    texts = {"input_ids": torch.randint(VOCABULARY, mask.shape), "attention_mask": mask.long()}
    return texts | {
        "tokens": texts | {"labels": texts["input_ids"].masked_fill(~mask, -100)},
        "language_model": LanguageModel(VOCABULARY, VOCABULARY),
        "encoder": Encoder(VOCABULARY, 3),
        "detector": Detector(4, 4),
        "images": [torch.randn(size, 4) for size in (3, 1, 2)],
        "sequences": torch.randn(5, 3, 4),
    }

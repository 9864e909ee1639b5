"""The models of the benchmarks with different lengths, each with its rows and its loss.

Dropout is off, so that the weights of all variants are comparable.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import hora.torch as hvd
import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence

ENCODER = "MiniLM"
DECODER = "DistilGPT-2"
TRANSLATOR = "T5-small"
SPEECH = "Small wav2vec2"
CHECKPOINTS = {
    ENCODER: "sentence-transformers/all-MiniLM-L6-v2",
    DECODER: "distilbert/distilgpt2",
    TRANSLATOR: "google-t5/t5-small",
}
# A fork server imports these modules once for all ranks.
MODULES = (
    *(f"transformers.models.{x}.modeling_{x}" for x in ("auto", "bert", "gpt2", "t5", "wav2vec2")),
    "transformers.trainer_pt_utils",
)
IGNORED = -100  # the label of padding
SAMPLES_PER_FRAME = 320  # wav2vec2 has 50 positions for each second of 16 kHz
FRAMES_PER_LETTER = 4

Row = tuple[torch.Tensor, ...]  # the input, and the labels if they have their own length
Rows = Sequence[Row]
Divide = Callable[[Callable[..., Any]], Callable[..., Any]]

_TINY = {"vocab_size": 64, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
# The structure of wav2vec2-large-lv60, whose normalization does not depend on the padding.
_WAV2VEC2 = {
    "feat_extract_norm": "layer",
    "do_stable_layer_norm": True,
    "conv_bias": True,
    "conv_dim": (64,) * 7,
    "hidden_size": 192,
    "intermediate_size": 768,
    "num_hidden_layers": 4,
    "num_attention_heads": 3,
    "mask_time_prob": 0.0,
    "ctc_loss_reduction": "mean",
}
_TINY_WAV2VEC2 = {"conv_dim": (4,) * 7, "intermediate_size": 8, "num_conv_pos_embedding_groups": 1}


def _padded(rows: Rows, index: int = 0, fill: int = 0) -> torch.Tensor:
    return pad_sequence([row[index] for row in rows], batch_first=True, padding_value=fill)


def _classification(model: Any, divide: Divide) -> Callable[[Rows], Any]:
    call = divide(model)

    def loss_of(rows: Rows) -> Any:
        tokens = _padded(rows)
        logits = call(input_ids=tokens, attention_mask=tokens != 0).logits
        return nn.functional.cross_entropy(logits, tokens[:, 0] % 2)

    return loss_of


def _next_tokens(model: Any, divide: Divide) -> Callable[[Rows], Any]:
    @divide
    def next_token_loss(input_ids: Any, attention_mask: Any, labels: Any) -> Any:
        output = model(input_ids, attention_mask=attention_mask, labels=labels, use_cache=False)
        return hvd.batch_mean(output.loss, (labels[:, 1:] != IGNORED).sum())

    def loss_of(rows: Rows) -> Any:
        tokens = _padded(rows)
        return next_token_loss(tokens, tokens != 0, tokens.where(tokens != 0, IGNORED))

    return loss_of


def _translation(model: Any, divide: Divide) -> Callable[[Rows], Any]:
    @divide
    def translation_loss(input_ids: Any, attention_mask: Any, labels: Any) -> Any:
        output = model(input_ids, attention_mask=attention_mask, labels=labels, use_cache=False)
        return hvd.batch_mean(output.loss, (labels != IGNORED).sum())

    def loss_of(rows: Rows) -> Any:
        tokens = _padded(rows)
        return translation_loss(tokens, tokens != 0, _padded(rows, 1, IGNORED))

    return loss_of


def _is_label(input_ids: Any, attention_mask: Any, labels: Any) -> Any:
    return labels != IGNORED


def _transcription(model: Any, divide: Divide) -> Callable[[Rows], Any]:
    @divide
    def ctc_loss(input_values: Any, attention_mask: Any, labels: Any) -> Any:
        output = model(input_values, attention_mask=attention_mask, labels=labels)
        return hvd.batch_mean(output.loss, len(labels))

    def loss_of(rows: Rows) -> Any:
        samples = _padded(rows)
        lengths = torch.tensor([len(clip) for clip, _ in rows])
        mask = torch.arange(samples.shape[1]) < lengths[:, None]
        return ctc_loss(samples, mask, _padded(rows, 1, IGNORED))

    return loss_of


@dataclass(frozen=True)
class Task:
    """How a model is trained.

    Attributes:
        class_name: The model's class in Transformers.
        tiny_config: The configuration of a test.
        make_loss: Returns a function that pads rows and returns their loss.
        mask_options: The options of ``data_parallel`` that remove the padding.
        loss_terms: Returns the weight of a row in the mean of the loss.
        positions: Returns the length of a row for ``batch_rebalance``, which takes only one.
    """

    class_name: str
    tiny_config: dict[str, Any]
    make_loss: Callable[[Any, Divide], Callable[[Rows], Any]]
    mask_options: dict[str, Any]
    loss_terms: Callable[[Row], int] = lambda _: 1
    positions: Callable[[Row], int] = lambda row: sum(map(len, row))


TASKS = {
    ENCODER: Task(
        "BertForSequenceClassification",
        _TINY | {"intermediate_size": 8},
        _classification,
        {"mask": "attention_mask", "padded": ["input_ids"]},
    ),
    DECODER: Task(
        "GPT2LMHeadModel",
        _TINY,
        _next_tokens,
        {"mask": "attention_mask", "padded": ["input_ids", "labels"]},
        loss_terms=lambda row: len(row[0]) - 1,
    ),
    TRANSLATOR: Task(
        "T5ForConditionalGeneration",
        _TINY | {"num_decoder_layers": 1, "d_ff": 8, "d_kv": 8, "decoder_start_token_id": 0},
        _translation,
        {"mask": ["attention_mask", _is_label], "padded": [["input_ids"], ["labels"]]},
        loss_terms=lambda row: len(row[1]),
    ),
    SPEECH: Task(
        "Wav2Vec2ForCTC",
        _WAV2VEC2 | _TINY | _TINY_WAV2VEC2,
        _transcription,
        {"mask": "attention_mask", "padded": ["input_values"], "stride": SAMPLES_PER_FRAME},
        positions=lambda row: len(row[0]) // SAMPLES_PER_FRAME,
    ),
}


def load_model(name: str, is_tiny: bool) -> nn.Module:
    """Returns a model that is equal on all ranks. Only the full text models are pretrained."""
    import transformers

    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.manual_seed(0)
    kind = getattr(transformers, TASKS[name].class_name)
    if is_tiny or name == SPEECH:
        return kind(kind.config_class(**TASKS[name].tiny_config if is_tiny else _WAV2VEC2)).eval()
    return kind.from_pretrained(CHECKPOINTS[name], local_files_only=True, use_kernels=False).eval()


def make_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    # With the default eps, Adam would magnify the rounding of gradients that are almost zero.
    return torch.optim.AdamW(model.parameters(), 2e-5, eps=1e-5, fused=True)


def random_rows(name: str, model: Any, batches: Sequence[Sequence[Sequence[int]]]) -> list[Rows]:
    """Returns batches with random contents, given the lengths of each row in positions."""
    generator = torch.Generator().manual_seed(0)

    def tokens(length: int) -> torch.Tensor:
        return torch.randint(1, model.config.vocab_size, (length,), generator=generator)

    def row(lengths: Sequence[int]) -> Row:
        if name != SPEECH:
            return tuple(map(tokens, lengths))
        (frames,) = lengths
        clip = torch.randn(frames * SAMPLES_PER_FRAME, generator=generator)
        return clip, tokens(frames // FRAMES_PER_LETTER)

    return [list(map(row, batch)) for batch in batches]

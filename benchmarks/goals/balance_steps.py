"""The fine-tuning steps on texts of different lengths. The functions run on the ranks.

Dropout is off, so that the weights of all variants are comparable.
"""

from __future__ import annotations

import copy
import functools
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import hora.torch as hvd
import torch
from hora import _core
from torch import nn
from torch.nn.utils.rnn import pad_sequence

from benchmarks.goals import scaling_steps, text_lengths, worker
from benchmarks.goals.results import (
    AUTO_SHARES,
    BOTH_OPTIONS,
    DDP_ON_GLOO,
    DIVIDED,
    FIXED_SHARES,
    GROUPED,
    MASKED,
    ONE_PROCESS_MASKED,
    REBALANCED,
)

ENCODER = "MiniLM"
DECODER = "DistilGPT-2"
CHECKPOINTS = {ENCODER: "sentence-transformers/all-MiniLM-L6-v2", DECODER: "distilbert/distilgpt2"}
# A fork server imports these modules once for all ranks.
MODULES = (
    "transformers.models.auto.modeling_auto",
    "transformers.models.bert.modeling_bert",
    "transformers.models.gpt2.modeling_gpt2",
    "transformers.trainer_pt_utils",
)
WARMUP_STEPS = 2  # on the shortest texts; DDP rebuilds its buckets in the second step
SETTLING_STEPS = 10  # of shares="auto"
IGNORED = -100  # the label of padding
DDP_VARIANTS = (DDP_ON_GLOO, REBALANCED, GROUPED)
_MASK = {"mask": "attention_mask"}
# The options of each variant that uses data_parallel.
OPTIONS: dict[str, dict[str, Any]] = {
    DIVIDED: {},
    MASKED: _MASK,
    ONE_PROCESS_MASKED: _MASK,
    AUTO_SHARES: {"shares": "auto"},
    BOTH_OPTIONS: _MASK | {"shares": "auto"},
    **{name: {"shares": shares} for name, shares in FIXED_SHARES.items()},
}

Texts = list[torch.Tensor]  # the tokens of each row

_models: list[nn.Module] = []  # that of the current row, which outlasts its step


@dataclass(frozen=True)
class Case:
    """A model and its data."""

    model: str
    lengths: str  # a kind of text_lengths.py
    batch_size: int  # of all ranks together
    turns: int
    is_tiny: bool = False  # whether a tiny random model replaces the pretrained one

    @property
    def name(self) -> str:
        return f"{self.model}, {self.lengths}, batch {self.batch_size}"


def load_model(name: str, is_tiny: bool) -> nn.Module:
    """Returns ``ENCODER`` with a head for two classes, or ``DECODER``, equal on all ranks."""
    import transformers

    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.manual_seed(0)
    if name == ENCODER:
        kind, config = transformers.BertForSequenceClassification, transformers.BertConfig
        sizes = {"vocab_size": 64, "intermediate_size": 8}
    else:
        kind, config = transformers.GPT2LMHeadModel, transformers.GPT2Config
        sizes = {"vocab_size": 64}
    if is_tiny:
        return kind(
            config(hidden_size=8, num_hidden_layers=1, num_attention_heads=1, **sizes)
        ).eval()
    return kind.from_pretrained(CHECKPOINTS[name], local_files_only=True, use_kernels=False).eval()


def make_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    # With the default eps, Adam would magnify the rounding of gradients that are almost zero.
    return torch.optim.AdamW(model.parameters(), 2e-5, eps=1e-5, fused=True)


def _random_texts(model: nn.Module, batches: Sequence[Sequence[int]]) -> list[Texts]:
    generator = torch.Generator().manual_seed(0)
    tokens = functools.partial(torch.randint, 1, model.config.vocab_size, generator=generator)
    return [[tokens((length,)) for length in batch] for batch in batches]


def _loss_function(name: str, model: Any, options: dict[str, Any] | None) -> Callable[[Texts], Any]:
    """Returns a function that pads texts and returns their loss. ``options`` divide its call."""

    def divided(function: Any, *padded: str) -> Any:
        if options is None:
            return function
        return hvd.data_parallel(function, padded=padded if "mask" in options else (), **options)

    def next_token_loss(input_ids: Any, attention_mask: Any, labels: Any) -> Any:
        output = model(input_ids, attention_mask=attention_mask, labels=labels, use_cache=False)
        return hvd.batch_mean(output.loss, (labels[:, 1:] != IGNORED).sum())

    if name == ENCODER:
        call = divided(model, "input_ids")
    else:
        call = divided(next_token_loss, "input_ids", "labels")

    def loss_of(texts: Texts) -> Any:
        tokens = pad_sequence(texts, batch_first=True)
        mask = tokens != 0
        if name == DECODER:
            return call(tokens, mask, tokens.where(mask, IGNORED))
        logits = call(input_ids=tokens, attention_mask=mask).logits
        return nn.functional.cross_entropy(logits, tokens[:, 0] % 2)

    return loss_of


def _ddp_part(variant: str, texts: Texts, rank: int, ranks: int) -> Texts:
    if variant != REBALANCED:
        return texts[rank::ranks]
    from transformers.trainer_pt_utils import BatchRebalanceSampler

    lengths = list(map(len, texts))
    sampler = BatchRebalanceSampler(lengths, len(texts), ranks, 1, shuffle=False, rank=rank)
    return [texts[index] for index in next(iter(sampler))]


def _loss_terms(name: str, texts: Texts) -> int:
    return len(texts) if name == ENCODER else sum(len(each) - 1 for each in texts)


def _make_step(case: Case, variant: str, module: nn.Module) -> Callable[[Texts], None]:
    model, optimizer = scaling_steps.distribute(module, make_optimizer(module))
    loss_of = _loss_function(case.model, model, OPTIONS.get(variant))

    def step(texts: Texts) -> None:
        if variant in DDP_VARIANTS:  # the weight gives DDP the gradients of one process
            part = _ddp_part(variant, texts, worker.rank, worker.size)
            share = _loss_terms(case.model, part) / _loss_terms(case.model, texts)
            loss = loss_of(part) * (worker.size * share)
        else:
            loss = loss_of(texts)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()

    if OPTIONS.get(variant, {}).get("shares") == "auto":
        # These steps are consecutive, because the turns of other variants count as a rank's work.
        initial = copy.deepcopy(module.state_dict())
        batches = text_lengths.random_batches(case.lengths, case.batch_size, SETTLING_STEPS)
        for texts in _random_texts(module, batches):
            step(texts)
        module.load_state_dict(initial)
        optimizer.state.clear()
    return step


def prepare(case: Case, variant: str, threads: int = 1) -> None:
    """Selects the step of a variant after its warmup. Each step takes the next batch."""
    _models[:] = [module := load_model(case.model, case.is_tiny)]
    torch.set_num_threads(threads)
    step = _make_step(case, variant, module)
    make = text_lengths.grouped_batches if variant == GROUPED else text_lengths.random_batches
    warmup = [[text_lengths.MIN_LENGTH] * case.batch_size] * WARMUP_STEPS
    lengths = [*warmup, *make(case.lengths, case.batch_size, case.turns)]
    batches = iter(_random_texts(module, lengths))
    for _ in warmup:
        step(next(batches))
    scaling_steps.select_training(lambda: step(next(batches)), module)
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak of the resident memory


def peak_megabytes() -> float:
    """Returns the peak of this process's resident memory since ``prepare``."""
    return int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1]) * 1024 / 1e6


def save_weights(path: str) -> None:
    torch.save([each.detach() for each in _models[0].parameters()], path)


def distance_from(path: str) -> float:
    """Returns the largest difference between a weight and the saved one."""
    pairs = zip(_models[0].parameters(), torch.load(path, mmap=True), strict=True)
    return max((own.detach() - saved).abs().max().item() for own, saved in pairs)


def _pieces_of(variant: str, texts: Texts, rank: int, ranks: int) -> list[Texts]:
    if variant != MASKED:
        return [_ddp_part(variant, texts, rank, ranks)]
    order, runs = _core.divide_by_cost(list(map(len, texts)), [1.0] * ranks, None)
    rows = iter(order)
    pieces = [(owner, [texts[next(rows)] for _ in range(size)]) for owner, size in runs]
    return [piece for owner, piece in pieces if owner == rank]


def prepare_pieces(case: Case) -> None:
    """Loads and warms up the model for ``time_pieces``."""
    _models[:] = [module := load_model(case.model, case.is_tiny)]
    (texts,) = _random_texts(module, [[text_lengths.MIN_LENGTH] * case.batch_size])
    _loss_function(case.model, module, None)(texts).backward()


def time_pieces(case: Case, variant: str, turn: int, ranks: int) -> list[float]:
    """Returns the times of the forward and backward passes of some ranks of a larger job.

    The real ranks divide the ranks of that job among them, and do not communicate.
    """
    (module,) = _models
    loss_of = _loss_function(case.model, module, None)
    lengths = text_lengths.random_batches(case.lengths, case.batch_size, case.turns)[turn]
    (texts,) = _random_texts(module, [lengths])
    seconds = []
    for rank in range(worker.rank, ranks, worker.size):
        pieces = _pieces_of(variant, texts, rank, ranks)
        module.zero_grad()
        start = time.perf_counter()
        sum(map(loss_of, pieces)).backward()
        seconds.append(time.perf_counter() - start)
    return seconds

"""The example that fine-tunes a language model with ``mask``, on a tiny random GPT-2."""

from __future__ import annotations

import itertools
import os
import re
import runpy
import subprocess
from pathlib import Path

import pytest
import torch
from regression import DEADLINE_S, EXAMPLES, HORARUN, needs
from torch.utils.data import DataLoader

pytestmark = [pytest.mark.full, needs("transformers")]

EXAMPLE = str(EXAMPLES / "20_language_model.py")
STEPS = 3


def save_tiny_model(folder: Path):
    """Saves and returns a GPT-2 without dropout, and its tokenizer, whose tokens are bytes."""
    from transformers import ByT5Tokenizer, GPT2Config, GPT2LMHeadModel

    tokenizer = ByT5Tokenizer()
    no_dropout = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0)
    config = GPT2Config(vocab_size=len(tokenizer), n_embd=16, n_layer=1, n_head=2, **no_dropout)
    config.tokenizer_class = type(tokenizer).__name__
    config.bos_token_id = config.eos_token_id = tokenizer.eos_token_id
    torch.manual_seed(1)
    model = GPT2LMHeadModel(config)
    for each in (model, tokenizer):
        each.save_pretrained(folder)
    return model, tokenizer


def test_two_ranks_reach_the_losses_and_the_weights_of_one_process(tmp_path: Path) -> None:
    from safetensors.torch import load_file

    model, tokenizer = save_tiny_model(tmp_path)
    options = [f"--model={tmp_path}", f"--steps={STEPS}", f"--output={tmp_path / 'tuned'}"]
    done = subprocess.run(
        [*HORARUN, EXAMPLE, *options],
        env=os.environ | {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"},
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr

    example = runpy.run_path(EXAMPLE)
    texts = example["load_texts"]()
    rows = tokenizer(texts, truncation=True, max_length=example["MAX_LENGTH"]).input_ids
    torch.manual_seed(0)
    loader = DataLoader(rows, example["BATCH_SIZE"], shuffle=True, collate_fn=example["collate"])
    optimizer = torch.optim.AdamW(model.parameters(), example["LR"])
    losses = []
    for batch in itertools.islice(loader, STEPS):
        assert not batch["attention_mask"].all()
        optimizer.zero_grad()
        loss = model(**batch).loss
        loss.backward()
        optimizer.step()
        losses.append(loss.item())

    printed = [float(each) for each in re.findall(r"loss ([\d.]+)", done.stdout)]
    assert printed == pytest.approx(losses, abs=1e-4)
    tuned = load_file(tmp_path / "tuned" / "model.safetensors")
    for name, parameter in model.named_parameters():  # a step changes a weight by about LR
        torch.testing.assert_close(tuned[name], parameter, rtol=0, atol=example["LR"] / 20)

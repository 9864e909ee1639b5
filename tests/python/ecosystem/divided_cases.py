"""Tiny models of Transformers under ``data_parallel``. The test runs this file on two ranks."""

from __future__ import annotations

import copy
import re
from pathlib import Path

import hora.torch as hvd
import pytest
import torch
from safetensors.torch import load_file
from torch.utils.data import DataLoader
from transformers import BatchEncoding, LlamaConfig, LlamaForCausalLM
from transformers.modeling_outputs import CausalLMOutputWithPast

ROOT = Path(__file__).parents[3]
LENGTHS = torch.tensor([9, 2, 7, 3, 3])
MASKED = {"mask": "attention_mask", "padded": ["input_ids", "labels"]}


@pytest.fixture(autouse=True)
def seed():
    hvd.init()
    hvd.set_seed(0)


@pytest.fixture
def batch(seed):
    mask = (torch.arange(10) < LENGTHS[:, None]).long()
    tokens = torch.randint(3, 11, mask.shape) * mask
    labels = tokens.masked_fill(mask == 0, -100)
    return BatchEncoding({"input_ids": tokens, "attention_mask": mask, "labels": labels})


@pytest.fixture
def original(seed):
    sizes = {"vocab_size": 11, "hidden_size": 8, "intermediate_size": 8}
    return LlamaForCausalLM(LlamaConfig(**sizes, num_hidden_layers=2, num_attention_heads=2))


@pytest.fixture
def model(original):
    return copy.deepcopy(original)


@pytest.fixture
def optimizer(model):
    return hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)


def manual_count(batch, pattern):
    """Evaluates the expression that the manual gives for the number of terms in the loss."""
    pages = ROOT / "README.md", *(ROOT / "docs").rglob("*.md")
    (line,) = {found for page in pages for found in re.findall(pattern, page.read_text())}
    return eval(line, {"batch": batch, "labels": batch["labels"]})


def check_gradients(model, original, batch, loss):
    expected = original(**batch).loss
    expected.backward()
    loss.backward()
    torch.testing.assert_close(loss, expected)
    found, wanted = ({k: x.grad for k, x in each.named_parameters()} for each in (model, original))
    torch.testing.assert_close(found, wanted, rtol=1e-4, atol=1e-6)


def test_containers_keep_their_type(model, original, batch):
    @hvd.data_parallel
    def call(part):
        assert type(part) is BatchEncoding and len(part.input_ids) < len(LENGTHS)
        return part, model(**part, output_hidden_states=True)

    whole, outputs = call(batch)
    expected = original(**batch, output_hidden_states=True)
    assert type(whole) is BatchEncoding and torch.equal(whole.input_ids, batch.input_ids)
    assert type(outputs) is CausalLMOutputWithPast and list(outputs) == list(expected)
    for logits in outputs.logits, outputs["logits"], outputs[1]:
        torch.testing.assert_close(logits, expected.logits)
    torch.testing.assert_close(outputs.hidden_states, expected.hidden_states)


def test_loss_and_cache_raise_only_when_used(model, batch):
    outputs = hvd.data_parallel(model)(**batch, use_cache=True)
    assert outputs.logits.shape == (5, 10, 11)
    with pytest.raises(hvd.UsageError, match=r"(?s)loss.*@hvd\.data_parallel.*batch_mean"):
        outputs.loss.backward()
    with pytest.raises(hvd.UsageError, match=r"(?s)DynamicCache.*@hvd\.data_parallel"):
        outputs.past_key_values.get_seq_length()


def test_methods_run_undivided_on_one_rank(model, original, batch, tmp_path):
    divided = hvd.data_parallel(model)
    if hvd.is_primary():
        options = {"inputs": batch.input_ids[:1, :3], "max_new_tokens": 4, "do_sample": False}
        assert torch.equal(divided.generate(**options), original.generate(**options))
        divided.save_pretrained(tmp_path)
        torch.testing.assert_close(load_file(tmp_path / "model.safetensors"), original.state_dict())
        assert LlamaConfig.from_pretrained(tmp_path).architectures == ["LlamaForCausalLM"]


@pytest.mark.parametrize("is_reentrant", [None, False, True])
@pytest.mark.parametrize("options", [{}, MASKED, MASKED | {"pieces": 2}])
def test_count_of_the_manual_with_batch_mean(
    model, original, optimizer, batch, options, is_reentrant
):
    if is_reentrant is not None:
        model.gradient_checkpointing_enable({"use_reentrant": is_reentrant})

    @hvd.data_parallel(**options)
    def loss_of(part):
        count = manual_count(part, r'\(batch\["labels"\][^()]*!= -100\)\.sum\(\)')
        return hvd.batch_mean(model(**part).loss, count)

    check_gradients(model, original, batch, loss_of(batch))


def test_count_of_the_manual_with_the_mean_of_a_wrapped_loader(model, original, optimizer, batch):
    rows = [{name: x[row] for name, x in batch.items()} for row in range(len(LENGTHS))]
    loader = hvd.wrap_loader(DataLoader(rows, len(rows)), optimizer)
    for part in loader:
        count = manual_count(part, r"\(labels\[[^()]*!= -100\)\.sum\(\)")
        loss = loader.mean(model(**part).loss, count, with_grad=True)
        check_gradients(model, original, batch, loss)

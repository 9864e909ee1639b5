"""``hora verify`` on scripts with small models of Transformers that have random weights."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest
from hora.cli import main
from hora.cli.verify import jobs
from hora.cli.verify.comparison import compare
from regression import needs

pytestmark = [pytest.mark.full, pytest.mark.timeout(600), needs("transformers")]

SCRIPT = """\
import torch
import hora.torch as hvd
from safetensors.torch import load_file
from transformers import GPT2Config, GPT2LMHeadModel
hvd.init()
hvd.set_seed(0)
model = GPT2LMHeadModel(GPT2Config(vocab_size=9, n_positions=4, n_embd=8, n_layer=1, n_head=1))
optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
loader = hvd.wrap_loader(torch.utils.data.DataLoader(torch.randint(9, (12, 4)), 4), optimizer)
for tokens in loader:
    optimizer.zero_grad()
    model(tokens, labels=tokens).loss.backward()
    optimizer.step()
    if hvd.is_primary():
        model.save_pretrained("out")
    hvd.barrier()
    assert load_file("out/model.safetensors")["transformer.wte.weight"].shape == (9, 8)
    hvd.barrier()
"""


def test_save_pretrained_leaves_its_folder_unchanged(tmp_path, monkeypatch, capsys):
    from transformers import GPT2Config, GPT2LMHeadModel

    def contents():
        return {each.name: each.read_bytes() for each in (tmp_path / "out").iterdir()}

    old = GPT2LMHeadModel(GPT2Config(vocab_size=9, n_positions=4, n_embd=16, n_layer=2, n_head=1))
    old.save_pretrained(tmp_path / "out", max_shard_size="20KB")
    before = contents()
    (tmp_path / "train.py").write_text(SCRIPT)
    monkeypatch.chdir(tmp_path)
    assert main(["verify", "-np", "2", "train.py"]) == 0
    assert "agree in 3 steps" in capsys.readouterr().out
    assert contents() == before


START = """\
import torch
import hora.torch as hvd
import transformers as tf
hvd.init()
hvd.set_seed(0)
sizes = dict(vocab_size=20, hidden_size=16, intermediate_size=16, num_hidden_layers=1,
             num_attention_heads=2)
def mask_of(lengths, width):
    return (torch.arange(width) < torch.tensor(lengths)[:, None]).long()
"""
MASKED = """\
loss = lambda: compute_loss(batch)
mask = mask_of([3, 40, 2, 9, 5, 4, 30, 7], 48)
batch = dict(input_ids=torch.randint(2, 20, mask.shape) * mask, attention_mask=mask)
options = dict(mask="attention_mask", padded=["input_ids"])
count = lambda batch: len(batch["attention_mask"])
{}
optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
@hvd.data_parallel(**options)
def compute_loss(batch):
    return hvd.batch_mean(model(**batch).loss, count(batch))
for step in range(2):
    optimizer.zero_grad()
    loss().backward()
    optimizer.step()
"""
SQUAD = """\
model = tf.BertForQuestionAnswering(tf.BertConfig(**sizes))
answers = dict(start_positions=torch.zeros(8).long(), end_positions=torch.ones(8).long())
"""
SQUAD_OUTSIDE = """\
encode = hvd.data_parallel(model, **options, padded_results={...: {"fill": -torch.inf}})
def loss():
    logits = encode(**batch).start_logits
    return torch.nn.functional.cross_entropy(logits, answers["start_positions"])
"""
SPEECH = """\
config = tf.Wav2Vec2Config(**sizes, conv_dim=[8, 8], conv_stride=[5, 4], conv_kernel=[10, 4],
                           num_conv_pos_embeddings=4, num_conv_pos_embedding_groups=2, {})
model = tf.Wav2Vec2ForSequenceClassification(config)
mask = mask_of([500, 3000, 600, 900, 700, 400, 2400, 800], 3200)
batch = dict(input_values=torch.randn(mask.shape) * mask, attention_mask=mask,
             labels=torch.arange(8) % 2)
options = dict(mask="attention_mask", padded=["input_values"], stride=20)
"""
EXPERTS = """\
config = tf.MixtralConfig(**sizes, num_key_value_heads=2, num_local_experts=4,
                          output_router_logits=True)
model = tf.MixtralForCausalLM(config)
batch["labels"] = batch["input_ids"].where(mask.bool(), -100)
options["padded"] += ["labels"]
count = lambda batch: (batch["labels"][:, 1:] != -100).sum()
"""
TRANSLATION = """\
config = tf.T5Config(vocab_size=20, d_model=16, d_kv=8, d_ff=16, num_layers=1, num_heads=2,
                     decoder_start_token_id=0)
model = tf.T5ForConditionalGeneration(config)
batch["labels"] = batch["input_ids"].roll(1, 0).where(mask.roll(1, 0).bool(), {})
count = lambda batch: (batch["labels"] != -100).sum()
"""
OWN_MASK = """\
options = dict(mask=["attention_mask", lambda batch: batch["labels"] != -100],
               padded=[["input_ids"], ["labels"]])
"""
LAYER_NORM = 'feat_extract_norm="layer", do_stable_layer_norm=True, apply_spec_augment=False'
# Each case has the exit status, and a part of the output.
CASES = {
    "SQuAD": (SQUAD + "batch |= answers", 1, "The function depends on the padding"),
    "SQuAD with a fill value": (SQUAD + SQUAD_OUTSIDE, 1, "The loss depends on the padding"),
    "group normalization": (SPEECH.format(""), 1, "The function depends on the padding"),
    "layer normalization": (SPEECH.format(LAYER_NORM), 0, "agree in 2 steps"),
    "mixture of experts": (EXPERTS, 1, "The rows interact"),
    "labels in the padded of the source": (
        TRANSLATION.format(0) + 'options["padded"] += ["labels"]',
        1,
        "padded names batch['labels'], which has data beyond the lengths",
    ),
    "labels with their own mask": (TRANSLATION.format(-100) + OWN_MASK, 0, "agree in 2 steps"),
}


def test_each_model_with_a_mask_gets_its_verdict_and_its_cause(tmp_path, monkeypatch):
    """The cases share two runs, in which each has two steps."""

    def verdict_of(index):
        def steps_of(run):
            own = [replace(x, steps=x.steps[2 * index : 2 * index + 2]) for x in run.processes]
            return replace(run, processes=own)

        reference, converted = map(steps_of, runs)
        further = SimpleNamespace(
            reference=lambda *_, **__: reference,
            on_one_rank=lambda _: reference,
            with_examined_totals=lambda _: converted,
        )
        return compare(reference, converted, further)

    cases = (MASKED.format(definitions) for definitions, _, _ in CASES.values())
    (tmp_path / "train.py").write_text(START + "".join(cases))
    monkeypatch.chdir(tmp_path)
    task = jobs.Task(["train.py"], 2, 2 * len(CASES), examines_totals=True)
    runs = [jobs.run(replace(task, size=size)) for size in (1, 2)]
    assert not [run.failure for run in runs if run.failure]
    wrong = []
    for index, (name, (_, expected, part)) in enumerate(CASES.items()):
        status, paragraphs = verdict_of(index)
        if status != expected or part not in " ".join(paragraphs):
            wrong.append(f"{name}: {' '.join(paragraphs)}")
    assert not wrong, "\n\n".join(wrong)

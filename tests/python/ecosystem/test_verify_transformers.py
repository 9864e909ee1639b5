"""``hora verify`` on a script that saves a model of Transformers."""

from __future__ import annotations

import pytest
from hora.cli import main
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

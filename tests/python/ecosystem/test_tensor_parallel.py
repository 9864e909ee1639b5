"""The example of tensor-parallel inference computes the same results as one process."""

from __future__ import annotations

import runpy
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from regression import DEADLINE_S, EXAMPLES, horarun, needs, run

transformers = pytest.importorskip("transformers", minversion="5.27")
pytestmark = [
    pytest.mark.full,
    needs("accelerate"),
    pytest.mark.timeout(2 * DEADLINE_S),
]  # a job and a download
EXAMPLE = runpy.run_path(str(EXAMPLES / "16_tensor_parallel.py"))
PROMPT = "Name the capital of Italy."
TOKENS = 8


def generate(model):
    """Returns the answer to the prompt, and the logits of its tokens."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(EXAMPLE["MODEL"])
    inputs = tokenizer.apply_chat_template(
        [{"role": "user", "content": PROMPT}],
        add_generation_prompt=True,
        return_dict=True,
        return_tensors="pt",
    )
    output = model.generate(
        **inputs,
        max_new_tokens=TOKENS,
        do_sample=False,
        output_logits=True,
        return_dict_in_generate=True,
    )
    answer = output.sequences[0, -len(output.logits) :]
    return tokenizer.decode(answer, skip_special_tokens=True), torch.stack(output.logits)


@pytest.fixture(scope="module")
def single_process():
    try:
        model = transformers.AutoModelForCausalLM.from_pretrained(
            EXAMPLE["MODEL"], dtype=torch.float32
        )
    except OSError as error:
        pytest.skip(f"{EXAMPLE['MODEL']} cannot be downloaded: {error}")
    return generate(model)


@pytest.mark.parametrize(("ranks", "heads_per_rank"), [(2, 9), (3, 3)])
def test_ranks_match_single_process(single_process, tmp_path, ranks, heads_per_rank):
    answer, logits = single_process
    printed = run(horarun(ranks=ranks), __file__, tmp_path)
    assert "Rome" in answer and answer in printed
    for rank in range(ranks):
        saved = torch.load(tmp_path / f"{rank}.pt")
        assert saved["rows"] == {"query": 64 * heads_per_rank, "feed_forward": 1536 // ranks}
        torch.testing.assert_close(saved["logits"], logits, rtol=0, atol=1e-3)


def run_rank(folder: Path) -> None:
    """Runs the example, and saves the shard sizes and the logits of the model that it loads."""

    def load_and_save():
        model = EXAMPLE["load_model"]()
        layer = model.model.layers[0]
        weights = {"query": layer.self_attn.q_proj.weight, "feed_forward": layer.mlp.up_proj.weight}
        rows = {name: len(weight.to_local()) for name, weight in weights.items()}
        torch.save({"rows": rows, "logits": generate(model)[1]}, folder / f"{dist.get_rank()}.pt")
        return model

    sys.argv[1:] = ["--prompt", PROMPT, "--max-new-tokens", str(TOKENS)]
    EXAMPLE["main"].__globals__["load_model"] = load_and_save
    EXAMPLE["main"]()


if __name__ == "__main__":
    run_rank(Path(sys.argv[1]))

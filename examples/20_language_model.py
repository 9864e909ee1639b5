"""Fine-tunes a language model on texts of different lengths, with equal work for all ranks.

    pip install transformers
    horarun -np 2 python examples/20_language_model.py
    horarun -np 2 python examples/20_language_model.py --model openai-community/gpt2 --output tuned

The texts are the docstrings of Python's standard library. The default model, DistilGPT-2, is a
download of 350 MB, and a step takes seconds on a CPU.

Every rank loads the same padded batch. With `mask`, hvd.data_parallel sorts its rows by length,
removes the surplus padding, and divides the rows by cost. The loss is computed inside the divided
call, so the ranks do not exchange the logits. Without dropout, the weights are those of one
process.
"""

import argparse
import ast
import itertools
import sysconfig
from pathlib import Path

import hora.torch as hvd
import torch
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer

PACKAGES = ("asyncio", "email", "http", "logging", "unittest")
MAX_LENGTH = 256  # tokens per text
BATCH_SIZE = 16  # of all ranks together
LR = 5e-5
IGNORED = -100  # Transformers computes no loss for this label


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument(
        "--model", default="distilbert/distilgpt2", help="name or directory (%(default)s)"
    )
    parser.add_argument("--steps", type=int, default=20, help="most steps (%(default)s)")
    parser.add_argument("--output", help="directory for the fine-tuned model (none)")
    args = parser.parse_args()
    if args.steps < 1:
        parser.error(f"argument --steps: {args.steps} is not a positive number")
    return args


def load_texts() -> list[str]:
    """Returns the docstrings of the classes and functions in PACKAGES."""
    library = Path(sysconfig.get_path("stdlib"))
    files = sorted(file for name in PACKAGES for file in (library / name).glob("*.py"))
    nodes = (node for file in files for node in ast.walk(ast.parse(file.read_bytes())))
    definitions = (node for node in nodes if isinstance(node, (ast.ClassDef, ast.FunctionDef)))
    return list(filter(None, map(ast.get_docstring, definitions)))


def collate(rows: list[list[int]]) -> dict[str, torch.Tensor]:
    """Pads the tokens on the right."""
    tensors = [torch.tensor(row) for row in rows]
    labels = pad_sequence(tensors, batch_first=True, padding_value=IGNORED)
    return {"input_ids": labels.clamp(min=0), "attention_mask": labels != IGNORED, "labels": labels}


def main() -> None:
    args = parse_arguments()
    hvd.init()
    hvd.set_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(args.model)
    model = AutoModelForCausalLM.from_pretrained(args.model, use_kernels=False).float().train()
    rows = tokenizer(load_texts(), truncation=True, max_length=MAX_LENGTH).input_ids
    loader = DataLoader(rows, BATCH_SIZE, shuffle=True, collate_fn=collate)
    optimizer = hvd.wrap_optimizer(torch.optim.AdamW(model.parameters(), LR, fused=True), model)

    @hvd.data_parallel(mask="attention_mask", padded=["input_ids", "labels"])
    def loss_of(batch: dict[str, torch.Tensor]) -> torch.Tensor:
        predicted_tokens = (batch["labels"][:, 1:] != IGNORED).sum()
        return hvd.batch_mean(model(**batch, use_cache=False).loss, predicted_tokens)

    for step, batch in enumerate(itertools.islice(loader, args.steps), 1):
        optimizer.zero_grad()
        loss = loss_of(batch)
        loss.backward()
        optimizer.step()
        padding = 1 - batch["attention_mask"].float().mean()
        hvd.print_rank0(f"step {step}: loss {loss.item():.4f}, {padding:.0%} padding in the batch")
    if args.output and hvd.rank() == 0:
        model.save_pretrained(args.output)
        tokenizer.save_pretrained(args.output)


if __name__ == "__main__":
    main()

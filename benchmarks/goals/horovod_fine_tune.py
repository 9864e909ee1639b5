"""Fine-tunes a pretrained sentence classifier with Horovod. The script does not mention hora.

    horovodrun -np 4 -H ... python horovod_fine_tune.py MODEL DATA_FILE RESULT_FILE STEPS

DATA_FILE is a JSON list of sentences with their labels. Rank 0 writes the median time of a step
with and without communication, and the validation loss before and after training, to RESULT_FILE.
"""

import copy
import json
import statistics
import sys
import time
from pathlib import Path

import horovod.torch as hvd
import torch
import transformers

BATCH_SIZE = 8
TOKENS = 32
VALIDATION_EXAMPLES = 128
LEARNING_RATE = 1e-4
WARMUP_STEPS = 2  # not timed


def train(model: torch.nn.Module, optimizer: torch.optim.Optimizer, batches: list[dict]) -> float:
    """Trains on each batch, and returns the median time of a step."""
    model.train()
    times = []
    for batch in batches:
        start = time.monotonic()
        optimizer.zero_grad()
        model(**batch).loss.backward()
        optimizer.step()
        times.append(time.monotonic() - start)
    return statistics.median(times[WARMUP_STEPS:] or times)


def mean_loss(model: torch.nn.Module, batch: dict) -> float:
    with torch.no_grad():
        return hvd.allreduce(model.eval()(**batch).loss, name="loss").item()


def main(model_name: str, data_file: str, result_file: str, step_count: str) -> None:
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    examples = json.loads(Path(data_file).read_text(encoding="utf-8"))
    steps = int(step_count)
    tokenizer = transformers.AutoTokenizer.from_pretrained(model_name)
    model = transformers.AutoModelForSequenceClassification.from_pretrained(
        model_name, num_labels=len({label for _, label in examples})
    )

    def encode(pairs: list[list]) -> dict:
        options = {"padding": "max_length", "max_length": TOKENS, "truncation": True}
        inputs = tokenizer([text for text, _ in pairs], return_tensors="pt", **options)
        return {**inputs, "labels": torch.tensor([label for _, label in pairs])}

    # The baseline precedes hvd.init(), which starts a thread that would slow it down.
    local = copy.deepcopy(model)
    batches = [encode(examples[:BATCH_SIZE])] * (1 + steps // 2)
    result = {"local": train(local, torch.optim.AdamW(local.parameters(), LEARNING_RATE), batches)}

    hvd.init()
    validation = encode(examples[:VALIDATION_EXAMPLES][hvd.rank() :: hvd.size()])
    shard = examples[VALIDATION_EXAMPLES:][hvd.rank() :: hvd.size()]
    batches = [encode(shard[step * BATCH_SIZE :][:BATCH_SIZE]) for step in range(steps)]
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE)
    optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters())
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)

    result["first loss"] = mean_loss(model, validation)
    result["step"] = train(model, optimizer, batches)
    result["last loss"] = mean_loss(model, validation)
    checksum = sum(parameter.detach().double().sum() for parameter in model.parameters())
    result["checksums"] = hvd.allgather(checksum.reshape(1), name="checksum").tolist()
    if hvd.rank() == 0:
        Path(result_file).write_text(json.dumps(result))


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Trains a small character-level GPT on the Python documentation.

    horarun -np 2 python examples/10_character_gpt.py

The text comes from Python's help(), so nothing is downloaded. In each step, the ranks divide one
batch of random sequences, so the result is the same for any number of ranks, up to rounding.
"""

from pydoc_data.topics import topics

import hora.torch as hvd
import torch
from torch import nn
from torch.utils.data import DataLoader, RandomSampler

CONTEXT = 32
WIDTH = 64
HEADS = 4
LAYERS = 1  # more layers do not help in so few steps
STEPS = 200
BATCH_SIZE = 32
LR = 1e-2


class GPT(nn.Module):
    """A causal transformer that predicts the next character at each position."""

    def __init__(self, characters: int) -> None:
        super().__init__()
        self.character = nn.Embedding(characters, WIDTH)
        self.position = nn.Embedding(CONTEXT, WIDTH)
        for embedding in (self.character, self.position):
            nn.init.normal_(embedding.weight, std=0.2)
        layer = nn.TransformerEncoderLayer(
            WIDTH, HEADS, 4 * WIDTH, dropout=0, activation="gelu", batch_first=True, norm_first=True
        )
        self.layers = nn.TransformerEncoder(layer, LAYERS, enable_nested_tensor=False)
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, characters))

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        length = text.shape[1]
        causal_mask = nn.Transformer.generate_square_subsequent_mask(length)
        inputs = self.character(text) + self.position.weight[:length]
        return self.head(self.layers(inputs, causal_mask, is_causal=True))


@hvd.data_parallel
def compute_loss(model: nn.Module, sequences: torch.Tensor) -> torch.Tensor:
    """The outputs are large, so the ranks combine their losses instead of joining the outputs."""
    scores = model(sequences[:, :-1]).transpose(1, 2)
    return hvd.batch_mean(nn.functional.cross_entropy(scores, sequences[:, 1:]), len(sequences))


def train(model: nn.Module, text: torch.Tensor) -> None:
    optimizer = torch.optim.AdamW(model.parameters(), LR, fused=True)
    optimizer = hvd.wrap_optimizer(optimizer, model)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, LR, STEPS)
    sequences = text.unfold(0, CONTEXT + 1, 1)
    sampler = RandomSampler(sequences, replacement=True, num_samples=STEPS * BATCH_SIZE)
    loader = DataLoader(sequences, BATCH_SIZE, sampler=sampler)
    total = 0.0
    for step, batch in enumerate(loader, 1):
        optimizer.zero_grad()
        loss = compute_loss(model, batch)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        total += loss.item()
        if step % 50 == 0:
            hvd.print_rank0(f"step {step}: loss {total / 50:.2f}")
            total = 0.0


@torch.no_grad()
def evaluate(model: nn.Module, text: torch.Tensor) -> float:
    """Returns the mean loss of the text. Each rank evaluates its part."""
    model.eval()
    sequences = text.unfold(0, CONTEXT + 1, CONTEXT)
    total = sum(compute_loss(model, batch).item() * len(batch) for batch in sequences.split(256))
    return total / len(sequences)


def bigram_loss(text: torch.Tensor, test_text: torch.Tensor, characters: int) -> float:
    """Returns the test loss of a bigram model, as a baseline."""
    counts = torch.ones(characters, characters)
    counts.index_put_((text[:-1], text[1:]), torch.tensor(1.0), accumulate=True)
    return nn.functional.nll_loss(
        (counts / counts.sum(1, keepdim=True)).log()[test_text[:-1]], test_text[1:]
    )


@torch.no_grad()
def generate(model: nn.Module, text: torch.Tensor, length: int) -> torch.Tensor:
    """Appends `length` sampled characters to `text`."""
    for _ in range(length):
        probs = model(text[None, -CONTEXT:])[0, -1].softmax(0)
        text = torch.cat([text, probs.multinomial(1)])
    return text


def main() -> None:
    hvd.init()
    corpus = "\n".join(topics[name] for name in sorted(topics))
    characters = sorted(set(corpus))
    char_to_id = {character: i for i, character in enumerate(characters)}
    text = torch.tensor([char_to_id[character] for character in corpus])
    text, test_text = text.split([len(text) * 9 // 10, len(text) - len(text) * 9 // 10])

    hvd.set_seed(1)
    model = GPT(len(characters))
    train(model, text)
    loss = evaluate(model, test_text)
    if hvd.rank() == 0:
        baseline = bigram_loss(text, test_text, len(characters))
        print(f"test loss {loss:.2f}; bigram baseline {baseline:.2f}")
        print("".join(characters[i] for i in generate(model, test_text[:CONTEXT], 300)))


if __name__ == "__main__":
    main()

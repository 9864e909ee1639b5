"""Weighted and stratified sampling of imbalanced classes."""

from __future__ import annotations

from collections import Counter
from itertools import chain
from math import nan

import pytest
import torch
from hora.errors import UsageError

# 90 samples of class 0, 900 of class 1 and 10 of class 2, shuffled.
CLASSES = torch.tensor([0] * 90 + [1] * 900 + [2] * 10)[
    torch.randperm(1000, generator=torch.Generator().manual_seed(0))
]
BALANCED = 1 / CLASSES.bincount()[CLASSES]


def shards(hvd, size, **options):
    """Returns each rank's samples of one epoch."""
    return [list(hvd.DistributedSampler(range(1000), size, r, **options)) for r in range(size)]


def classes_of(samples):
    return Counter(CLASSES[samples].tolist())


def test_weights_decide_how_often_a_class_is_seen(hvd):
    wanted = {0: 0.2, 1: 0.3, 2: 0.5}
    weights = BALANCED * torch.tensor([wanted[kind] for kind in CLASSES.tolist()])
    for size in (1, 4):
        seen = classes_of(list(chain(*shards(hvd, size, weights=weights, num_samples=20_000))))
        for kind, share in wanted.items():
            sigma = (20_000 * share * (1 - share)) ** 0.5
            assert abs(seen[kind] - 20_000 * share) <= 3 * sigma


def test_without_replacement_no_two_ranks_have_the_same_sample(hvd):
    options = {"weights": BALANCED, "replacement": False, "num_samples": torch.tensor(60)}
    ranks = shards(hvd, 4, **options)
    together = list(chain(*ranks))
    assert len(set(together)) == len(together) == 60
    # Of 60 balanced draws, about 20 would be of the rarest class, so most of its 10 samples appear.
    seen = classes_of(together)
    assert seen[2] >= 7
    assert abs(seen[0] - seen[1]) <= 3 * 50**0.5
    assert list(chain(*zip(*ranks, strict=True))) == shards(hvd, 1, **options)[0]


def test_a_weight_of_zero_leaves_a_sample_out(hvd):
    weights = (CLASSES != 1).float()
    for replacement in (True, False):
        (drawn,) = shards(hvd, 1, weights=weights, replacement=replacement)
        assert len(drawn) == (1000 if replacement else 100)
        assert set(classes_of(drawn)) == {0, 2}


def test_stratified_batches_and_shards_have_all_classes(hvd):
    for size in (1, 2, 3, 4, 8, 16):
        ranks = shards(hvd, size, stratify=CLASSES, even=False)
        assert sorted(chain(*ranks)) == list(range(1000))
        local = 64 // size
        for first in range(0, 1000 // size - local, local):
            batch = classes_of([s for rank in ranks for s in rank[first : first + local]])
            assert abs(batch[1] - 0.9 * local * size) <= 4
            assert abs(batch[0] - 0.09 * local * size) <= 4
        for rank in ranks:
            assert abs(classes_of(rank)[1] - 0.9 * len(rank)) <= 3
            assert abs(classes_of(rank)[2] - 0.01 * len(rank)) <= 2


def test_weighted_epochs_resume_and_differ(hvd):
    options = {"weights": BALANCED, "stratify": CLASSES, "num_samples": 100}
    sampler = hvd.DistributedSampler(range(1000), 1, 0, **options)
    whole = list(sampler)
    sampler.record(40)
    resumed = [hvd.DistributedSampler(range(1000), 2, rank, **options) for rank in range(2)]
    for one in resumed:
        one.load_state_dict(sampler.state_dict())
    assert list(chain(*zip(*resumed, strict=True))) == whole[40:]
    sampler.set_epoch(1)
    assert list(sampler) != whole


def test_the_loader_takes_weights(hvd):
    loader = hvd.DistributedDataLoader(CLASSES, 50, weights=BALANCED, stratify=CLASSES)
    shares = torch.cat(list(loader)).bincount() / 1000
    assert ((shares - 1 / 3).abs() < 0.05).all()


def test_invalid_weights_and_classes_are_rejected(hvd):
    def assert_rejected(match, **options):
        with pytest.raises(UsageError, match=match):
            hvd.DistributedSampler(range(3), 1, 0, **options)

    assert_rejected(
        r"weights has the shape \(2,\); it takes one number for each of the 3", weights=[1, 2]
    )
    assert_rejected(r"weights\[1\] is -2.0; must be finite and >= 0", weights=[1, -2, 3])
    assert_rejected(r"weights\[2\] is nan", weights=[1, 2, nan])
    assert_rejected("all weights are 0", weights=torch.zeros(3))
    assert_rejected("weights is not a list of numbers", weights=["a", "b", "c"])
    assert_rejected("only 2 samples have", weights=[1, 0, 1], replacement=False, num_samples=3)
    assert_rejected("num_samples=0 must be a positive integer", weights=[1, 1, 1], num_samples=0)
    assert_rejected("requires weights", num_samples=2)
    assert_rejected("requires weights", exact=True)
    assert_rejected("requires replacement=True", weights=[1, 1, 1], exact=True, replacement=False)
    assert_rejected("require shuffle=True", weights=[1, 1, 1], shuffle=False)
    assert_rejected(r"stratify has the shape \(3, 1\)", stratify=[[1], [2], [3]])

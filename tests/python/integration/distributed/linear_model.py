"""The model and the loss of the programs of test_compress_option.py."""

import os

import torch


def new_model():
    torch.manual_seed(0)
    return torch.nn.Linear(256, 256)


def loss_of(model, step=0):
    torch.manual_seed(10 * step + int(os.environ["RANK"]))
    return model(torch.randn(8, 256)).square().sum()


def gradient(model):
    loss_of(model).backward()
    return model.module.weight.grad

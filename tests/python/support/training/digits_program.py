"""Trains the digits example once per configuration. Arguments: EXAMPLE FOLDER SETTINGS CONFIG...

The data comes from a file, because importing scikit-learn takes longer than the training.
"""

import argparse
import importlib.util
import json
import os
import sys
import types

import hora.torch as hvd
import numpy
import torch

example, folder, settings, *configs = sys.argv[1:]
stored = numpy.load(f"{folder}/digits.npz")
made_up = types.SimpleNamespace(load_digits=lambda: types.SimpleNamespace(**stored))
sys.modules["sklearn"] = sys.modules["sklearn.datasets"] = made_up
spec = importlib.util.spec_from_file_location("digits", example)
digits = sys.modules["digits"] = importlib.util.module_from_spec(spec)
spec.loader.exec_module(digits)
del sys.modules["sklearn"], sys.modules["sklearn.datasets"]
# Optimizers import torch._dynamo, which takes longer than the training, so stub it.
torch._dynamo = sys.modules.setdefault(
    "torch._dynamo",
    types.SimpleNamespace(
        disable=lambda function, *_, **__: function, graph_break=lambda: None, reset=lambda: None
    ),
)
torch.set_num_threads(1)
for config in configs:
    os.environ["HORA_BACKEND"], _, plane = config.partition("/")
    if plane or "tcp" in config:  # library backends have no security mode
        os.environ["HORA_DATA_PLANE"] = plane or "tls"
    else:
        os.environ.pop("HORA_DATA_PLANE", None)
    hvd.init()
    together = digits.train_together(argparse.Namespace(**json.loads(settings)))
    parameters = [parameter.detach() for parameter in together.model.parameters()]
    name = config.replace("/", "-")
    torch.save(parameters, f"{folder}/{name}.{hvd.rank()}.pt")
    hvd.shutdown()

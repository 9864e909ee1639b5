"""Two ranks train a model with each algorithm, first with kills and then without."""

import os

import hora.torch as hvd
import torch
from kill_points import differing, reach
from torch import nn

samples = torch.randn(64, 8, generator=torch.Generator().manual_seed(1))


def outer(parameters):
    return torch.optim.SGD(parameters, lr=0.7, momentum=0.9, nesterov=True)


def train():
    options = dict(
        gradients=dict(),
        topk=dict(compression=hvd.TopK(share=0.1, inside_hosts=True, min_numel=1)),
        adasum=dict(op=hvd.Adasum),
        power=dict(algorithm=hvd.PowerSGD(rank=1, min_rate=1)),
        local=dict(algorithm=hvd.LocalSGD(every=5, outer=outer)),
        gossip=dict(algorithm=hvd.Gossip()),
    )
    torch.manual_seed(1)
    models = {name: nn.Linear(8, 3) for name in options}
    optimizers = {
        name: hvd.DistributedOptimizer(
            torch.optim.Adam(model.parameters()), model.named_parameters(), **options[name]
        )
        for name, model in models.items()
    }
    scheduler = torch.optim.lr_scheduler.StepLR(optimizers["gradients"], 3)
    sampler = hvd.elastic.ElasticSampler(samples, seed=2)
    state = hvd.elastic.TorchState(
        scheduler=scheduler,
        sampler=sampler,
        epoch=0,
        steps=[],
        **models,
        **{f"{name} optimizer": optimizer for name, optimizer in optimizers.items()},
    )

    @hvd.elastic.run
    def run(state):
        while state.epoch < 4:
            for batch in torch.utils.data.DataLoader(samples, 4, sampler=sampler):
                reach(len(state.steps))
                for name, model in models.items():
                    optimizers[name].zero_grad()
                    model(batch).square().sum().backward()
                    optimizers[name].step()
                sampler.record_batch(0, len(batch))
                state.steps = [*state.steps, len(batch)]
                state.commit()
            state.epoch += 1
            scheduler.step()
            sampler.set_epoch(state.epoch)
            state.commit()

    run(state)
    assert state.steps == [4] * 32, state.steps
    rate = torch.tensor(optimizers["gradients"].param_groups[0]["lr"])
    return {name: model.weight.detach() for name, model in models.items()} | {"rate": rate}


disturbed = train()
hvd.shutdown()
hvd.init()
os.write(1, f"differing: {differing(disturbed, train())}\n".encode())

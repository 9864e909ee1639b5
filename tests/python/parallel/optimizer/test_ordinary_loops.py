"""Ordinary training loops have the gradients and the weights of one process."""

from __future__ import annotations

import copy
import pickle
import threading
from contextlib import nullcontext

import pytest
import torch
from support.training.loop_comparison import batch, compare, gradients, make_model
from torch import nn
from torch.nn.functional import softplus
from torch.utils.checkpoint import checkpoint

pytestmark = pytest.mark.filterwarnings(
    "error::RuntimeWarning", "error::hora.errors.DivergenceWarning"
)


def gan(run):
    generator, discriminator = run.model[0], run.model[1:]
    optimizers = [run.optimizer(part, part) for part in (generator, discriminator)]
    for step in range(8):
        discriminator.zero_grad()
        fake = generator(run.inputs(step))
        softplus(-discriminator(run.inputs(100 + step))).mean().backward()
        softplus(discriminator(fake.detach())).mean().backward()
        optimizers[1].step()
        generator.zero_grad()
        softplus(-discriminator(fake)).mean().backward()
        optimizers[0].step()
    optimizers[1].step()


def skipped_batch(run):
    optimizer = run.optimizer()
    for step in range(4):
        optimizer.zero_grad()
        run.loss(step).backward()
        if step != 2:
            optimizer.step()


def accumulation(run):
    optimizer = run.optimizer()
    for step in range(6):
        run.loss(step).backward()
        if step % 2:
            optimizer.step()
            optimizer.zero_grad()


def accumulation_in_a_closure(run):
    def evaluate():
        optimizer.zero_grad()
        for index in range(2):
            run.loss(index).backward()

    optimizer = run.optimizer()
    for _ in range(3):
        optimizer.step(evaluate)


def rollback(run):
    optimizer = run.optimizer()
    for step in range(6):
        if step == 1:
            saved = copy.deepcopy((run.model.state_dict(), optimizer.state_dict()))
        optimizer.zero_grad()
        (run.loss(step) * (torch.nan if step == 3 else 1)).backward()
        if step == 3:
            run.model.load_state_dict(saved[0])
            optimizer.load_state_dict(saved[1])
        else:
            optimizer.step()


def layer_in_two_reentrant_checkpoints(run):
    run.model = run.model[0]
    optimizer = run.optimizer()
    for step in range(3):
        optimizer.zero_grad()
        hidden = checkpoint(run.model, run.inputs(step).requires_grad_(), use_reentrant=True)
        checkpoint(run.model, hidden, use_reentrant=True).square().mean().backward()
        optimizer.step()


def encoder_in_two_optimizers(run):
    encoder, *heads = run.model
    tasks = [nn.Sequential(encoder, head) for head in heads]
    optimizers = [run.optimizer(task, task) for task in tasks]
    for step in range(3):
        for optimizer in optimizers:
            optimizer.zero_grad()
        sum(task(run.inputs(step)).square().mean() for task in tasks).backward()
        for optimizer in optimizers:
            optimizer.step()


def mode_switch_after_a_discarded_pass(run):
    class ScheduleFree(torch.optim.SGD):
        def eval(self):
            pass

    optimizer = run.wrap(ScheduleFree(run.model.parameters(), lr=0.1))
    for step in range(2):
        run.loss(step).backward()
        run.model.zero_grad()
        run.loss(step).backward()
        optimizer.step()
    run.loss(2).backward()
    run.model.zero_grad()
    optimizer.eval()


def undeclared_accumulation(run):
    run.train(run.optimizer(), passes=3)


def declared_accumulation(run):
    run.train(run.optimizer(backward_passes_per_step=3), passes=3)


def unused_layers(run):
    run.train(run.optimizer(), forward=lambda x, rank: run.model[min(rank, 1)](x))


def each_rank_reaches_another_optimizer(run):
    run.train(*map(run.optimizer, run.model), forward=lambda x, rank: run.model[rank % 2](x))


def optimizers_share_a_layer(run):
    parts = run.model[:2], run.model[1:]
    run.train(*(run.optimizer(part, part) for part in parts))


def optimizer_holds_a_part_of_the_model(run):
    run.train(run.optimizer(run.model[2]))


def optimizer_holds_more_than_the_model(run):
    run.train(run.optimizer(model=run.model[0]))


def shared_block_with_reentrant_checkpoints(run):
    def forward(x, rank):
        x = run.model[0](x)
        for _ in range(1 + 2 * rank):
            x = checkpoint(run.model[1], x, use_reentrant=True)
        return run.model[2](x)

    run.train(run.optimizer(), forward=forward)


def lazy_layers(run):
    run.model = nn.Sequential(nn.LazyLinear(3), nn.LazyLinear(2))
    run.train(run.optimizer(), forward=lambda x, _: run.model[0](x))
    run.train(run.optimizer())


def later_hook_changes_a_gradient(run):
    def halve(parameter):
        parameter.grad.mul_(0.5)

    optimizer = run.optimizer()
    run.model[1].weight.register_post_accumulate_grad_hook(halve)
    run.train(optimizer)


def only_an_earlier_pass_reaches_an_optimizer(run):
    first, second = run.optimizer(run.model[0]), run.optimizer(run.model[1])
    with first.no_sync() if run.is_distributed else nullcontext():
        run.loss(0, lambda x, _: run.model[0](x)).backward()
    run.loss(1, lambda x, _: run.model[1](x)).backward()
    run.clip()
    first.step()
    second.step()


def fail(_gradient):
    raise MemoryError


def pass_raises(run):
    def forward(x, _):
        return run.model[1:](x + hidden)

    optimizer = run.optimizer()
    for step in range(3):
        hidden = run.model[0].bias * 1
        hidden.register_hook(fail)
        with pytest.raises(MemoryError):
            run.loss(step, forward).backward()
        run.clip()
        for parameter in run.model[step:].parameters() if step else ():
            parameter.grad.data.zero_()
        run.loss(step).backward()
        run.clip()
        optimizer.step()


def assigned_gradients(run):
    optimizer = run.optimizer()
    weight = run.model[0].weight
    (weight.grad,) = torch.autograd.grad(run.loss(0), weight)
    optimizer.step()
    run.loss(1).backward()
    weight.grad = weight.grad + torch.autograd.grad(run.loss(2), weight)[0]
    optimizer.step()


def closure(run):
    def evaluate():
        optimizer.zero_grad()
        (loss := run.loss(0)).backward()
        run.clip()
        return loss

    optimizer = run.optimizer()
    for _ in range(2):
        optimizer.step(evaluate)


def copied_and_pickled(run):
    optimizer = run.optimizer(run.model[1:])
    for duplicate in (copy.deepcopy, lambda pair: pickle.loads(pickle.dumps(pair))):
        run.model, optimizer = duplicate((run.model, optimizer))
        run.train(optimizer)


def compiled_step(run):
    @torch.compile(backend="eager")
    def compute_gradients(x):
        run.model(x).square().mean().backward()

    optimizer = run.optimizer()
    for step in range(2):
        compute_gradients(run.inputs(step))
        run.clip()
        optimizer.step()


def direct_call_of_the_engine(run):
    optimizer = run.optimizer()
    engine = torch.autograd.Variable._execution_engine
    engine.run_backward((run.loss(0),), (torch.ones(()),), False, False, (), True, True)
    run.clip()
    optimizer.step()


def unrelated_pass_on_another_thread(run):
    def interrupt(_gradient):
        thread = threading.Thread(target=torch.ones((), device="cpu", requires_grad=True).backward)
        thread.start()
        thread.join()

    run.model[1].bias.register_hook(interrupt)
    run.train(run.optimizer())


def rank_without_data(run):
    optimizers = [run.optimizer(run.model[0]), run.optimizer(run.model[1:])]
    for step in range(3):
        owner = step % run.hvd.size()
        for optimizer in optimizers:
            optimizer.zero_grad()
            if run.is_distributed:
                optimizer.set_weight(2 * (owner in run.ranks))
        for index in range(2) if owner in run.ranks else ():
            run.model[:2](batch(owner, index)).square().mean().backward()
        nn.utils.clip_grad_norm_(run.model.parameters(), 0.1)
        for optimizer in optimizers:
            optimizer.step()


def constant_loss():
    return torch.zeros((), requires_grad=True) / 2


def loss_unless(run, step, empty_rank, forward=None, empty_loss=constant_loss):
    """Returns the loss of a batch in which ``empty_rank`` has no targets."""
    forward = forward or (lambda x, _: run.model(x))
    return run.loss(step, lambda x, rank: empty_loss() if rank == empty_rank else forward(x, rank))


def constant_losses(run):
    """Each rank in turn has one, in the first, the last or every pass of a step."""
    optimizer = run.optimizer(run.model[1:])
    steps = [[True], [True, False], [False, True], [True, True], [False, True, False]]
    for step, are_constant in enumerate(steps * 2):
        (run.model if step % 3 else optimizer).zero_grad(set_to_none=step < len(steps))
        run.model[0].zero_grad()
        empty_rank = step % run.hvd.size()
        for index, is_constant in enumerate(are_constant):
            loss_unless(run, step + index, empty_rank if is_constant else -1).backward()
        nn.utils.clip_grad_norm_(run.model.parameters(), 0.1)
        optimizer.step()
        run.seen.append(gradients(run.model))


def constant_loss_in_declared_accumulation(run):
    optimizer = run.optimizer(backward_passes_per_step=2)
    for step in range(4):
        optimizer.zero_grad()
        for index in range(2):
            loss_unless(run, step + index, 1 if index == step % 2 else -1).backward()
        parameters = run.model.parameters() if step < 2 else optimizer.param_groups[0]["params"]
        for parameter in parameters:
            parameter.grad.data.mul_(0.5)
        optimizer.step()


def constant_loss_with_several_optimizers(run):
    optimizers = [run.optimizer(layer) for layer in run.model]
    for step in range(3):
        run.model.zero_grad()
        for index, layer in enumerate(run.model[:2]):
            empty_rank = -1 if index == step else 1
            loss_unless(run, step, empty_rank, lambda x, _, layer=layer: layer(x)).backward()
        nn.utils.clip_grad_norm_(run.model.parameters(), 0.1)
        for optimizer in optimizers:
            optimizer.step()


def constant_loss_in_closure(run):
    def evaluate():
        optimizer.zero_grad()
        (loss := loss_unless(run, 0, 1)).backward()
        return loss

    optimizer = run.optimizer()
    run.seen += [optimizer.step(evaluate).item() for _ in range(2)]


def constant_loss_with_scaler(run):
    optimizer = run.optimizer()
    scaler = torch.amp.GradScaler(torch.get_default_device().type, init_scale=4.0)
    for step in range(3):
        optimizer.zero_grad()
        scaler.scale(loss_unless(run, step, 1) * (torch.inf if step == 1 else 1)).backward()
        scaler.unscale_(optimizer)
        run.clip() if step != 1 else None
        scaler.step(optimizer)
        scaler.update()
    run.seen.append(scaler.get_scale())


def pass_reaches_only_the_input(run):
    def empty_loss():
        return torch.zeros(3, requires_grad=True)

    optimizer = run.optimizer()
    for step in range(2):
        optimizer.zero_grad()
        loss_unless(run, step, 1, empty_loss=empty_loss).backward()
        optimizer.synchronize() if run.is_distributed else None
        run.clip()
        optimizer.step()


def unrelated_passes(run):
    """The barriers would deadlock with a pass that waits for the other ranks."""

    def interrupt(ranks):
        if run.hvd.rank() in ranks:
            constant_loss().backward()
            unrelated(batch(0)).sum().backward()
        run.hvd.barrier()

    optimizers = [run.optimizer(run.model[0]), run.optimizer(run.model[1:])]
    unrelated = make_model(seed=run.hvd.rank())
    for step, ranks in enumerate([[0], [1], range(run.hvd.size())]):
        run.model.zero_grad()
        for index in range(2):
            interrupt(ranks)
            run.loss(step + index).backward()
        interrupt(ranks)
        run.clip()
        for optimizer in optimizers:
            optimizer.step()


def rank_joins(run):
    optimizer = run.optimizer()
    ranks = run.ranks
    run.train(optimizer)
    if 0 in ranks:
        run.ranks = [0]
        run.train(optimizer)
    if run.is_distributed:
        run.hvd.join()
        run.hvd.broadcast_parameters(run.model, 0)
        run.hvd.broadcast_optimizer_state(optimizer, 0)
    run.ranks, run.seen = ranks, []
    run.train(optimizer)


LOOPS_FOR_BOTH_OPTIMIZERS = [
    gan,
    skipped_batch,
    accumulation,
    accumulation_in_a_closure,
    rollback,
    layer_in_two_reentrant_checkpoints,
    encoder_in_two_optimizers,
    mode_switch_after_a_discarded_pass,
    undeclared_accumulation,
    declared_accumulation,
    optimizers_share_a_layer,
    shared_block_with_reentrant_checkpoints,
    unrelated_pass_on_another_thread,
    rank_joins,
]
LOOPS = [
    *LOOPS_FOR_BOTH_OPTIMIZERS,
    # These need what only wrap_optimizer guarantees: backward() averages the gradients of the whole
    # model, an unused parameter has no gradient, and all ranks start with the same parameters.
    unused_layers,
    each_rank_reaches_another_optimizer,
    optimizer_holds_a_part_of_the_model,
    optimizer_holds_more_than_the_model,
    lazy_layers,
    later_hook_changes_a_gradient,
    only_an_earlier_pass_reaches_an_optimizer,
    pass_raises,
    assigned_gradients,
    closure,
    copied_and_pickled,
    compiled_step,
    direct_call_of_the_engine,
    rank_without_data,
    constant_losses,
    constant_loss_in_declared_accumulation,
    constant_loss_with_several_optimizers,
    constant_loss_in_closure,
    constant_loss_with_scaler,
    pass_reaches_only_the_input,
    unrelated_passes,
]


def cases(call, loops, *marks):
    return [pytest.param(call, loop, marks=marks) for loop in loops]


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize(
    ("call", "loop"),
    [
        *cases(
            "wrap_optimizer",
            LOOPS,
            pytest.mark.torch_api,
            pytest.mark.torch_version,
            pytest.mark.depends_on_size,
        ),
        *cases(
            "DistributedOptimizer",
            LOOPS_FOR_BOTH_OPTIMIZERS,
            pytest.mark.cpu_only("GPU gradients are reduced in place"),
            pytest.mark.filterwarnings("error"),
        ),
    ],
)
def test_loop_equals_one_process(hvd, call, loop, overlap):
    compare(hvd, loop, call, overlap=overlap, bucket_cap_mb=80 / 2**20)


@pytest.mark.torch_api
@pytest.mark.cpu_only("the option needs CPU parameters")
@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize(
    "loop",
    [
        unused_layers,
        shared_block_with_reentrant_checkpoints,
        pass_raises,
        rank_without_data,
        constant_losses,
    ],
)
def test_options_keep_the_result(hvd, loop, overlap):
    compare(hvd, loop, overlap=overlap, algorithm=hvd.ShardedUpdate())
    compare(hvd, loop, overlap=overlap, gradient_as_bucket_view=True)
    compare(hvd, loop, overlap=overlap, groups=2, gradient_predivide_factor=2.0)

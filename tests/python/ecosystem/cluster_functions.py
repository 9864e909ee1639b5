"""The functions that the Ray and Spark tests run as ranks."""


def work(scale):
    import sys

    sys.modules.setdefault("torch", None)  # makes a later import of torch fail
    import hora
    import numpy

    hora.init()
    total = hora.allreduce(numpy.full(2, scale * (hora.rank() + 1.0)), op=hora.Sum)
    return hora.rank(), hora.size(), total.tolist()


def fail():
    import hora
    import numpy

    hora.init()
    if hora.rank() == 1:
        raise ValueError("no more data")
    hora.allreduce(numpy.ones(1))


def survive_killed_rank(folder, enough):
    """Sums 1, 2, 3, ... Kills rank 1, and returns once there are ``enough`` ranks again."""
    import os
    import signal
    from pathlib import Path

    import hora.torch as hvd
    import torch

    @hvd.elastic.run
    def train(state):
        state.sizes = [*state.sizes, hvd.size()]
        while len(state.sizes) == 1 or hvd.size() < enough:
            if state.done >= 10 and hvd.rank() == 1 and len(state.sizes) == 1:
                Path(folder, f"killed {os.getpid()}").touch()
                os.kill(os.getpid(), signal.SIGKILL)
            number = torch.tensor(state.done + hvd.rank() + 1)
            state.total += int(hvd.allreduce(number, op=hvd.Sum))
            state.done += hvd.size()
            state.commit()

    state = hvd.elastic.ObjectState(done=0, total=0, sizes=[])
    train(state)
    return hvd.rank(), state.done, state.total, state.sizes


def train_folds(folder, job):
    """Trains two models, to whose weight each step adds the fold. Kills rank 1 in the second."""
    import os
    import signal
    from pathlib import Path

    import hora.torch as hvd
    import torch

    @hvd.elastic.run
    def train(state, fold):
        killed = Path(folder, f"job {job}")
        while state.step < 3:
            if (hvd.rank(), fold, state.step) == (1, 2, 1) and not killed.exists():
                killed.touch()
                os.kill(os.getpid(), signal.SIGKILL)
            state.optimizer.zero_grad()
            (-fold * state.model.weight).sum().backward()
            state.optimizer.step()
            state.step += 1
            state.commit()
        return job

    hvd.init()
    results = []
    for fold in (1, 2):
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1))
        results += [train(hvd.elastic.TorchState(model, optimizer, step=0), fold)]
        results += [model.weight.item()]
    return results


def check_folds(run_elastic, folder):
    """Runs two jobs with a failure each. The second one reuses the workers of the first."""
    from pathlib import Path

    for job in (1, 2):
        assert run_elastic(train_folds, [folder, job]) == [[job, 3, job, 6]] * 2
        assert Path(folder, f"job {job}").exists()


def resume(folder):
    """Sums 1, 2, 3, ... Rank 1 fails once, after a checkpoint has been written."""
    import time
    from pathlib import Path

    import hora.torch as hvd
    import torch

    failed = Path(folder, "failed")

    @hvd.elastic.run
    def train(state):
        first = state.done
        while state.done < 40:
            number = torch.tensor(state.done + hvd.rank() + 1)
            state.total += int(hvd.allreduce(number, op=hvd.Sum))
            state.done += hvd.size()
            state.commit()
            if hvd.rank() == 1 and state.done == 20 and not failed.exists():
                while not list(Path(folder).glob("commit-*.safetensors")):
                    time.sleep(0.01)
                failed.touch()
                raise ValueError("injected failure")
        return first

    state = hvd.elastic.TorchState(done=0, total=0)
    state.keep_in(folder, every=1)
    return train(state), state.done, state.total


class Accumulator:
    """A Horovod-style executable: it initializes once and keeps its state between calls."""

    def __init__(self, start, *, step):
        import hora

        hora.init()
        self.total = start
        self.step = step

    def add(self):
        import hora

        self.total += int(hora.allreduce(self.step * (hora.rank() + 1), op=hora.Sum))
        return self.total


class PersistentLoader:
    """An executable whose loader keeps its worker between calls."""

    def __init__(self):
        from torch.utils.data import DataLoader

        self.loader = DataLoader(range(2), num_workers=1, persistent_workers=True)
        list(self.loader)

    def worker_pid(self):
        import multiprocessing

        (worker,) = multiprocessing.active_children()
        return worker.pid


def report(variable):
    """Writes a line to each stream, and returns the value of an environment variable."""
    import os
    import sys

    import hora

    hora.init()
    print(f"café {hora.rank()}")
    print(f"warning {hora.rank()}", file=sys.stderr)
    return os.environ.get(variable)


def follow_sizes(sizes):
    """Commits until the job has had each of ``sizes`` in turn. Rank 0 logs every new size."""
    import hora.torch as hvd
    from hora.ray import ray_logger

    @hvd.elastic.run
    def train(state):
        state.sizes = [*state.sizes, hvd.size()]
        state.commit()
        if hvd.rank() == 0:
            ray_logger.log({"size": hvd.size()})
        while state.sizes != sizes:
            state.commit()

    state = hvd.elastic.ObjectState(sizes=[])
    train(state)
    return state.sizes


def die():
    import os
    import signal

    if os.environ["RANK"] == "1":
        os._exit(1)
    signal.pause()


def sum_over_gloo():
    """Returns a sum over a "gloo" group, and whether hora has served that group."""
    import torch
    import torch.distributed as dist
    from hora.torch.distributed.collectives import backend_of

    dist.init_process_group("gloo")
    total = torch.tensor(dist.get_rank() + 1)
    dist.all_reduce(total)
    is_hora = backend_of(dist.group.WORLD) is not None
    dist.destroy_process_group()
    return int(total), is_hora


def survive_preemption(folder):
    """Rank 1 exits with status 0 once. Returns the sum of 1 over the last group."""
    import sys
    from pathlib import Path

    import hora.elastic
    from hora.elastic.state import BaseObjectState

    @hora.elastic.run
    def train(state):
        if hora.rank() == 1 and not Path(folder, "preempted").exists():
            Path(folder, "preempted").touch()
            sys.exit(0)
        return int(hora.allreduce(1, op=hora.Sum))

    return train(BaseObjectState())


def return_early(rank):
    """Returns from the training function on one rank, while the others would train forever."""
    import hora.elastic
    from hora.elastic.state import BaseObjectState

    @hora.elastic.run
    def train(state):
        while hora.rank() != rank:
            state.commit()
        return "finished"

    return train(BaseObjectState())


def hash_label():
    import hora

    hora.init()
    return hash("label")

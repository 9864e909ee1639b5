"""The process in which ``hora verify`` runs a script. It has all of that command's patches.

These rules make the runs of a correct conversion equal, and those of a wrong one different:

- ``noise``: a random operation in a step gets a result that does not depend on the other samples.
- ``loaders``: each sampler and each sample start with fixed seeds, and the last batch comes second.
  ``parallel_loader`` gets those seeds too, so ``sample_checks`` examines what its own would miss.
- ``numerics``: ``BatchNorm`` uses constant statistics, and nothing reduces the precision.
- ``divided_calls``: each piece of a divided call gets the random numbers of the undivided function.
- ``steps``: a step changes no parameter, so rounding errors do not accumulate.
- ``parameters``: the later steps use other values than the initial ones, which may hide a mistake.

``files`` protects the user's files, and ``computation`` counts the work outside divided calls. Only
``__main__`` installs the patches.
"""

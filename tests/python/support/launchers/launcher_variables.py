"""The variables that torchrun and horovodrun give a rank, computed without hora."""

from __future__ import annotations

from collections.abc import Mapping, Sequence


def expected_variables(rank: int, hosts: Sequence[str], horovod: bool = False) -> dict[str, str]:
    """Returns the numbers of ``rank``, where ``hosts`` has the host of every rank."""
    host = hosts[rank]
    size = len(hosts)
    names = list(dict.fromkeys(hosts))
    local_rank = hosts[:rank].count(host)
    local_size = hosts.count(host)
    cross = [name for name in names if hosts.count(name) > local_rank]
    values = {
        "RANK": rank, "WORLD_SIZE": size, "LOCAL_RANK": local_rank, "LOCAL_WORLD_SIZE": local_size,
        "GROUP_RANK": names.index(host), "GROUP_WORLD_SIZE": len(names),
        "ROLE_NAME": "default", "ROLE_RANK": rank, "ROLE_WORLD_SIZE": size,
    }  # fmt: skip
    if horovod:
        values |= {
            "HOROVOD_RANK": rank,
            "HOROVOD_SIZE": size,
            "HOROVOD_LOCAL_RANK": local_rank,
            "HOROVOD_LOCAL_SIZE": local_size,
            "HOROVOD_CROSS_RANK": cross.index(host),
            "HOROVOD_CROSS_SIZE": len(cross),
        }
    return {name: str(value) for name, value in values.items()}


def check_variables(
    environments: Sequence[Mapping[str, str]], hosts: Sequence[str], horovod: bool = False
) -> None:
    """Asserts that the ranks, in rank order, have the expected variables and one MASTER_PORT."""
    assert len(environments) == len(hosts)
    for rank, environ in enumerate(environments):
        expected = expected_variables(rank, hosts, horovod)
        assert {name: environ.get(name) for name in expected} == expected
        assert ("HOROVOD_HOSTNAME" in environ) == horovod
    assert len({(environ["MASTER_ADDR"], environ["MASTER_PORT"]) for environ in environments}) == 1

- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 14.218
    waiting_s: 0.047
    transferring_s: 0.027
    groups:
    - key: 0/a25f8cc18dbfee56
      name: '0'
      desc: default_pg
      process_set: null
      ranks:
      - [0, 2]
      calls_issued: 26
      pending_count: 0
      calls: 26
      waiting_s: 0.047
      transferring_s: 0.027
      waited_for:
      - {rank: 1, count: 13, seconds: 0.047, longest_s: 0.01}
      - {rank: 0, count: 13, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 25
        waited_for:
        - {rank: 1, count: 12, seconds: 0.041, longest_s: 0.01}
        - {rank: 0, count: 13, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 14.198, waiting_s: 0.041, transferring_s: 0.033, calls: 25, earlier_calls: 0, earlier_s: 0.0, idle_s: 12.05, step_pause_s: 0.0, longest_pause_s: 0.112, longest_pause_of_run_s: 0.112}
  stack: [rank_0_evaluates +8, evaluate +1]
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 14.217
    waiting_s: 11.98
    transferring_s: 0.029
    groups:
    - key: 0/a25f8cc18dbfee56
      name: '0'
      desc: default_pg
      process_set: null
      ranks:
      - [0, 2]
      calls_issued: 27
      pending_count: 1
      pending:
      - name: 'all_reduce #27'
        kind: allreduce
        call: 27
        age_s: 11.951
        waiter: other
        waited_s: 11.947
        has_started: false
        waiting_for:
        - [0, 1]
        peer: null
        tag: null
      calls: 26
      waiting_s: 0.033
      transferring_s: 0.043
      waited_for:
      - {rank: 0, count: 13, seconds: 0.033, longest_s: 0.006}
      - {rank: 1, count: 13, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 25
        waited_for:
        - {rank: 0, count: 13, seconds: 0.033, longest_s: 0.006}
        - {rank: 1, count: 12, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 14.2, waiting_s: 11.98, transferring_s: 0.029, calls: 25, earlier_calls: 0, earlier_s: 0.0, idle_s: 12.05, step_pause_s: 0.0, longest_pause_s: 0.112, longest_pause_of_run_s: 0.112}
  stack: [rank_0_evaluates +5, train_with_ddp +2, 'backward /site-packages/torch/_tensor.py:623', 'backward /site-packages/torch/autograd/__init__.py:395', '_engine_run_backward /site-packages/torch/autograd/graph.py:979']

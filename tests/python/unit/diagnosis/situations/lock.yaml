- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 14.274
    waiting_s: 11.992
    transferring_s: 0.036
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
        age_s: 11.945
        waiter: other
        waited_s: 11.94
        has_started: false
        waiting_for:
        - [1, 2]
        peer: null
        tag: null
      calls: 26
      waiting_s: 0.051
      transferring_s: 0.053
      waited_for:
      - {rank: 1, count: 15, seconds: 0.051, longest_s: 0.014}
      - {rank: 0, count: 11, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 25
        waited_for:
        - {rank: 1, count: 15, seconds: 0.051, longest_s: 0.014}
        - {rank: 0, count: 10, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 14.259, waiting_s: 11.992, transferring_s: 0.036, calls: 25, earlier_calls: 0, earlier_s: 0.0, idle_s: 12.047, step_pause_s: 0.0, longest_pause_s: 0.122, longest_pause_of_run_s: 0.122}
  stack: [lock +8, train_with_ddp +2, 'backward /site-packages/torch/_tensor.py:623', 'backward /site-packages/torch/autograd/__init__.py:395', '_engine_run_backward /site-packages/torch/autograd/graph.py:979']
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 14.273
    waiting_s: 0.092
    transferring_s: 0.019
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
      waiting_s: 0.092
      transferring_s: 0.019
      waited_for:
      - {rank: 0, count: 11, seconds: 0.092, longest_s: 0.019}
      - {rank: 1, count: 15, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 25
        waited_for:
        - {rank: 0, count: 10, seconds: 0.081, longest_s: 0.019}
        - {rank: 1, count: 15, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 14.259, waiting_s: 0.081, transferring_s: 0.03, calls: 25, earlier_calls: 0, earlier_s: 0.0, idle_s: 12.047, step_pause_s: 0.0, longest_pause_s: 0.121, longest_pause_of_run_s: 0.121}
  stack: [lock +7]

- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 14.252
    waiting_s: 12.003
    transferring_s: 0.064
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
        age_s: 11.94
        waiter: other
        waited_s: 11.935
        has_started: false
        waiting_for:
        - [1, 2]
        peer: null
        tag: null
      calls: 26
      waiting_s: 0.067
      transferring_s: 0.066
      waited_for:
      - {rank: 1, count: 16, seconds: 0.067, longest_s: 0.013}
      - {rank: 0, count: 10, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 25
        waited_for:
        - {rank: 1, count: 16, seconds: 0.067, longest_s: 0.013}
        - {rank: 0, count: 9, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 14.24, waiting_s: 12.003, transferring_s: 0.064, calls: 25, earlier_calls: 0, earlier_s: 0.0, idle_s: 12.045, step_pause_s: 0.0, longest_pause_s: 0.149, longest_pause_of_run_s: 0.149}
  stack: [exception_handler +9, train_with_ddp +2, 'backward /site-packages/torch/_tensor.py:623', 'backward /site-packages/torch/autograd/__init__.py:395', '_engine_run_backward /site-packages/torch/autograd/graph.py:979']
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 14.251
    waiting_s: 0.078
    transferring_s: 0.052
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
      waiting_s: 0.078
      transferring_s: 0.052
      waited_for:
      - {rank: 0, count: 10, seconds: 0.078, longest_s: 0.042}
      - {rank: 1, count: 16, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 25
        waited_for:
        - {rank: 0, count: 9, seconds: 0.078, longest_s: 0.042}
        - {rank: 1, count: 16, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 14.24, waiting_s: 0.078, transferring_s: 0.052, calls: 25, earlier_calls: 0, earlier_s: 0.0, idle_s: 12.041, step_pause_s: 0.0, longest_pause_s: 0.144, longest_pause_of_run_s: 0.144}
  stack: [exception_handler +11, hang +1, 'wait /lib/python3.11/threading.py:629', 'wait /lib/python3.11/threading.py:327']

- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 14.157
    waiting_s: 0.02
    transferring_s: 0.022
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
      waiting_s: 0.02
      transferring_s: 0.022
      waited_for:
      - {rank: 1, count: 15, seconds: 0.02, longest_s: 0.006}
      - {rank: 0, count: 11, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 25
        waited_for:
        - {rank: 1, count: 14, seconds: 0.014, longest_s: 0.004}
        - {rank: 0, count: 11, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 14.144, waiting_s: 0.014, transferring_s: 0.028, calls: 25, earlier_calls: 0, earlier_s: 0.0, idle_s: 12.047, step_pause_s: 0.0, longest_pause_s: 0.112, longest_pause_of_run_s: 0.112}
  stack: [uneven_batches +6, evaluate +1]
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 14.16
    waiting_s: 11.976
    transferring_s: 0.008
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
        age_s: 11.952
        waiter: other
        waited_s: 11.947
        has_started: false
        waiting_for:
        - [0, 1]
        peer: null
        tag: null
      calls: 26
      waiting_s: 0.029
      transferring_s: 0.009
      waited_for:
      - {rank: 0, count: 11, seconds: 0.029, longest_s: 0.006}
      - {rank: 1, count: 15, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 25
        waited_for:
        - {rank: 0, count: 11, seconds: 0.029, longest_s: 0.006}
        - {rank: 1, count: 14, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 14.152, waiting_s: 11.976, transferring_s: 0.008, calls: 25, earlier_calls: 0, earlier_s: 0.0, idle_s: 12.052, step_pause_s: 0.0, longest_pause_s: 0.112, longest_pause_of_run_s: 0.112}
  stack: [uneven_batches +4, train_with_ddp +2, 'backward /site-packages/torch/_tensor.py:623', 'backward /site-packages/torch/autograd/__init__.py:395', '_engine_run_backward /site-packages/torch/autograd/graph.py:979']

- state: ok
  report:
    rank: 0
    size: 2
    host: h1
    elapsed_s: 14.575
    waiting_s: 12.123
    transferring_s: 0.021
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
        age_s: 12.039
        waiter: other
        waited_s: 12.036
        has_started: false
        waiting_for:
        - [1, 2]
        peer: null
        tag: null
      calls: 26
      waiting_s: 0.087
      transferring_s: 0.023
      waited_for:
      - {rank: 1, count: 12, seconds: 0.087, longest_s: 0.024}
      - {rank: 0, count: 14, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 25
        waited_for:
        - {rank: 1, count: 12, seconds: 0.087, longest_s: 0.024}
        - {rank: 0, count: 13, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 14.559, waiting_s: 12.123, transferring_s: 0.021, calls: 25, earlier_calls: 0, earlier_s: 0.0, idle_s: 12.139, step_pause_s: 0.0, longest_pause_s: 0.246, longest_pause_of_run_s: 0.246}
  stack: [stuck_loader +4, train_with_ddp +2, 'backward /site-packages/torch/_tensor.py:623', 'backward /site-packages/torch/autograd/__init__.py:395', '_engine_run_backward /site-packages/torch/autograd/graph.py:979']
- state: ok
  report:
    rank: 1
    size: 2
    host: h1
    elapsed_s: 14.575
    waiting_s: 0.097
    transferring_s: 0.033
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
      waiting_s: 0.097
      transferring_s: 0.04
      waited_for:
      - {rank: 0, count: 14, seconds: 0.097, longest_s: 0.028}
      - {rank: 1, count: 12, seconds: 0.0, longest_s: 0.0}
      recent:
        calls: 25
        waited_for:
        - {rank: 0, count: 13, seconds: 0.089, longest_s: 0.028}
        - {rank: 1, count: 12, seconds: 0.0, longest_s: 0.0}
    recent: {elapsed_s: 14.559, waiting_s: 0.089, transferring_s: 0.041, calls: 25, earlier_calls: 0, earlier_s: 0.0, idle_s: 12.139, step_pause_s: 0.0, longest_pause_s: 0.243, longest_pause_of_run_s: 0.243}
  stack: [stuck_loader +3, '__next__ /site-packages/torch/utils/data/dataloader.py:725', '_next_data /site-packages/torch/utils/data/dataloader.py:1505', '_get_data /site-packages/torch/utils/data/dataloader.py:1464',
    '_try_get_data /site-packages/torch/utils/data/dataloader.py:1291', 'get /lib/python3.11/multiprocessing/queues.py:113', 'poll /lib/python3.11/multiprocessing/connection.py:257', '_poll /lib/python3.11/multiprocessing/connection.py:440',
    'wait /lib/python3.11/multiprocessing/connection.py:947', 'select /lib/python3.11/selectors.py:415']

"""The commits of an ObjectState do not survive its process. No later stage may start over."""

import hora.torch as hvd
from kill_points import reach


@hvd.elastic.run
def run(state):
    print("starts at", state.step, flush=True)
    state.step = 1
    state.commit()
    reach(1)


unused = hvd.elastic.TorchState()
for kind in (hvd.elastic.ObjectState, hvd.elastic.TorchState):
    try:
        run(kind(step=0))
    except hvd.UsageError as error:
        print(str(error).partition(",")[0])

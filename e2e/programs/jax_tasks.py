"""JAX in the tasks of a step, for `cargo xtask survive`. Halfway it waits for the file `go`."""

import os
import time

import jax  # type: ignore[import-not-found]
from jax.experimental import multihost_utils  # type: ignore[import-not-found]

jax.distributed.initialize()
total = 0
for step in range(20):
    while step == 10 and not os.path.exists("go"):
        time.sleep(0.1)
    total += int(multihost_utils.process_allgather(jax.numpy.array(step + jax.process_index())).sum())
    if jax.process_index() == 0:
        print("step", step, total, flush=True)
if jax.process_index() == 0:
    print("result", total, flush=True)

"""Ray with a new actor at every fifth step, for `cargo xtask survive`. Halfway it waits for the file `go`."""

import os
import time

import ray  # type: ignore[import-not-found]


class Counter:
    def __init__(self, total: int) -> None:
        self.total = total

    def add(self, number: int) -> int:
        self.total += number
        return self.total


ray.init(num_cpus=1, include_dashboard=False, object_store_memory=100 << 20)
total = 0
for step in range(20):
    while step == 10 and not os.path.exists("go"):
        time.sleep(0.1)
    if step % 5 == 0:
        counter = ray.remote(Counter).remote(total)
    total = ray.get(counter.add.remote(step))
    print("step", step, total, flush=True)
print("result", total, flush=True)

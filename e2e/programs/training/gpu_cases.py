"""Stops trainings whose resumption depends on CUDA, and compares each with an undisturbed run.

Without a GPU, each case runs as far as a CPU has the same. The cases run side by side, and need only PyTorch.
"""

import functools
import importlib
import importlib.util
import math
import os
from collections.abc import Callable
from typing import Any

import harness

os.environ.update(OMP_NUM_THREADS="1", TORCHINDUCTOR_COMPILE_THREADS="1", CUBLAS_WORKSPACE_CONFIG=":4096:8")
torch = importlib.import_module("torch")

STEPS = 20
STOP = 10


def has_gpu() -> bool:
    """Asks a child, because a process that has looked for a GPU cannot fork one that uses it."""
    child = os.fork()
    if child == 0:
        os._exit(0 if torch.cuda.is_available() else 1)
    return os.waitpid(child, 0)[1] == 0


HAS_GPU = has_gpu()
DEVICE = "cuda" if HAS_GPU else "cpu"
if not HAS_GPU:
    # This takes longer than a case, but it may look for a GPU.
    importlib.import_module("torch._dynamo")


def expect_only_resumption(output: str) -> None:
    lines = [line for line in output.splitlines() if "gpunion: " in line]
    assert all("is saved at step" in line or line.endswith(f"resumes at step {STOP}") for line in lines), output
    assert f"resumes at step {STOP}" in output, output


def equal(program: harness.Program) -> None:
    expect_only_resumption(harness.compare(program, [STOP]))


def addresses(optimizer: Any) -> list[int]:
    return [each.data_ptr() for state in optimizer.state.values() for each in state.values() if torch.is_tensor(each)]


def with_8_bits() -> None:
    import gpunion

    torch.manual_seed(0)
    width = 4096 if HAS_GPU else 64
    model = torch.nn.Sequential(*(torch.nn.Linear(width, width, device=DEVICE) for _ in range(8))).bfloat16()
    optimizer = importlib.import_module("bitsandbytes").optim.AdamW8bit(model.parameters())
    x = torch.ones(2, width, device=DEVICE, dtype=torch.bfloat16)
    run = gpunion.resume(model, optimizer)
    for _ in run.range(1):
        # A resumed epoch has loaded its objects by now, and loads them again before its first batch.
        optimizer.at_top = addresses(optimizer)
        for _ in run.batches(range(STEPS)):
            assert optimizer.at_top in ([], addresses(optimizer)), "the optimizer's state was copied"
            loss = model(x).sum()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            harness.step(loss.item())
    harness.result([each.float().sum() for each in model.parameters()])
    print("peak", torch.cuda.max_memory_allocated() >> 20 if HAS_GPU else 0)


def eight_bit_optimizer() -> str:
    if importlib.util.find_spec("bitsandbytes") is None:
        raise harness.Skipped("bitsandbytes is not installed")
    with harness.new_job(option=False) as home, harness.new_job(requests={STOP: "leave"}) as job:
        home.complete(with_8_bits)
        job.complete(with_8_bits)
        job.expect((job.steps(), job.results()) == (home.steps(), home.results()), "the results differ")
        expect_only_resumption(job.output())
        first, resumed = (int(each.output().rpartition("peak ")[2].split()[0]) for each in (home, job))
        job.expect(resumed <= first * 1.02, f"the resumed run took {resumed} MiB, the undisturbed one {first} MiB")
    return f"{resumed} MiB resumed, {first} MiB undisturbed" if HAS_GPU else ""


def captured(model: Any, optimizer: Any, averages: list[Any]) -> Callable[[], object]:
    """Takes a step to warm up. Returns a step that uses these averages, and the tensors which the optimiser has now."""
    x = torch.ones(4, 8, device=DEVICE)

    def average(held: Any = averages) -> None:
        for each in held:
            each.lerp_(model.weight.detach(), 0.1)

    def step() -> None:
        model(x).square().sum().backward()
        optimizer.step()
        average()

    if HAS_GPU:
        torch.cuda.synchronize()
        with torch.cuda.stream(torch.cuda.Stream()):
            step()
        torch.cuda.synchronize()
        optimizer.zero_grad()
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph):
            step()

        # A graph does not keep its tensors alive. The package does not look into a default value.
        def replay_graph(_held: object = (x, averages)) -> None:
            graph.replay()

        return replay_graph
    step()
    parameters = list(model.parameters())
    first, second, steps = ([optimizer.state[p][key] for p in parameters] for key in ("exp_avg", "exp_avg_sq", "step"))
    settings = {"amsgrad": False, "beta1": 0.9, "beta2": 0.999, "weight_decay": 0, "eps": 1e-8, "maximize": False}
    adam = importlib.import_module("torch.optim.adam").adam

    # The package looks into a closure, but neither into a default value nor into a graph.
    def replay(held: Any = (first, second, [], steps), rate: Any = optimizer.param_groups[0]["lr"]) -> None:
        gradients = list(torch.autograd.grad(model(x).square().sum(), parameters))
        with torch.no_grad():
            adam(parameters, gradients, *held, lr=rate, **settings)
        average()

    return replay


def with_a_graph() -> None:
    import gpunion

    torch.manual_seed(0)
    model = torch.nn.Linear(8, 8, device=DEVICE)
    optimizer = torch.optim.Adam(model.parameters(), lr=torch.tensor(0.1, device=DEVICE), capturable=HAS_GPU)
    plan = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)
    model.average = torch.zeros(8, 8, device=DEVICE)
    # The last of these is replaced at each step, so the tensor that it begins with must stay as it is.
    rest = {"averages": [torch.ones(8, 8, device=DEVICE)], "last": model.weight.detach()}
    replay = captured(model, optimizer, [model.average, *rest["averages"]])
    for _ in gpunion.resume(model, optimizer, plan, rest).range(STEPS):
        rest["last"] = model.weight.detach().clone()
        replay()
        plan.step()
        harness.step([each.sum().item() for each in (model.weight, model.average, *rest["averages"], rest["last"])])
    harness.result(model, optimizer, plan)


def with_an_lstm() -> None:
    import gpunion

    torch.manual_seed(0)
    model = torch.nn.LSTM(16, 16, 2, dropout=0.5, device=DEVICE)
    x = torch.ones(5, 4, 16, device=DEVICE)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in gpunion.resume(model, optimizer).range(STEPS):
        loss = model(x)[0].square().sum()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        harness.step(loss.item())
    harness.result(model)


def recurrent_dropout() -> str:
    """A save must change nothing. After a restart only cuDNN may drop other units: no save can hold its state."""
    steps, results = harness.undisturbed(with_an_lstm)
    with harness.new_job(requests={3: "keep", STOP: "keep"}) as job:
        job.complete(with_an_lstm)
        job.expect("gpunion:" not in job.output().replace("gpunion: training is saved", ""), "the package complains")
        job.expect((job.steps(), job.results()) == (steps, results), "a periodic save has changed the training")
    with harness.new_job(requests={3: "keep", STOP: "leave"}) as job:
        job.complete(with_an_lstm)
        expect_only_resumption(job.output())
        job.expect(len(job.steps()) == STEPS and job.steps()[:STOP] == steps[:STOP], "the steps before the stop differ")
        is_equal = (job.steps(), job.results()) == (steps, results)
        job.expect(is_equal or HAS_GPU, "the results differ")
    return f"a save changes nothing, and a restart gives {'the same' if is_equal else 'other'} random numbers"


def with_changing_kernels() -> None:
    import gpunion

    torch.manual_seed(0)
    is_fused = os.environ["SLURM_RESTART_COUNT"] == "1"
    model = torch.nn.Linear(8, 8, device=DEVICE)
    x = torch.ones(4, 8, device=DEVICE)
    optimizer = torch.optim.AdamW(model.parameters(), fused=is_fused)
    scaler = torch.amp.GradScaler(DEVICE, growth_interval=3)
    for _ in gpunion.resume(model, optimizer, scaler).range(STEPS):
        assert optimizer.param_groups[0]["fused"] == is_fused, "the save has chosen the kernel"
        scaler.scale(model(x).square().sum()).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        assert optimizer.state[model.weight]["step"].is_cuda == (HAS_GPU and is_fused), "step is on the wrong device"
        harness.step(f"{scaler.get_scale()} {model(x).square().sum().item()}")
    harness.result()


def other_kernel() -> None:
    """Only the second of three attempts is fused. The kernels round differently."""
    steps, _ = harness.undisturbed(with_changing_kernels)
    with harness.new_job(requests={7: "leave", 14: "leave"}) as job:
        job.complete(with_changing_kernels)
        job.expect(job.output().count("resumes at step") == 2, "it has not resumed twice")
        actual, expected = ([float(word) for line in lines for word in line.split()] for lines in (job.steps(), steps))
        is_close = all(math.isclose(*pair, rel_tol=1e-4) for pair in zip(actual, expected))
        job.expect(len(actual) == len(expected) and is_close, f"the steps differ:\n{job.steps()}\n{steps}")


def compiled() -> None:
    import gpunion

    torch.manual_seed(0)
    rows = torch.randn(40, 8).to(DEVICE)
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(rows), 4, shuffle=True)
    model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Dropout(0.5)).to(DEVICE)
    # Kernels for a CPU would need a C++ compiler.
    forward = torch.compile(model, **({"mode": "reduce-overhead"} if HAS_GPU else {"backend": "aot_eager"}))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    scaler = torch.amp.GradScaler(DEVICE)
    run = gpunion.resume(model, optimizer, scaler)
    for _ in run.range(3):
        for (x,) in run.batches(loader):
            with torch.autocast(DEVICE):
                loss = forward(x).square().mean()
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            harness.step(loss.item())
        with torch.no_grad():
            forward(rows[:4]).sum().item()
    harness.result(model, optimizer, scaler)


CASES: dict[str, harness.Program] = {
    "8-bit-optimizer": eight_bit_optimizer,
    "rate-under-a-graph": functools.partial(equal, with_a_graph),
    "recurrent-dropout": recurrent_dropout,
    "other-kernel": other_kernel,
    "compiled": functools.partial(equal, compiled),
}

if __name__ == "__main__":
    harness.main_side_by_side(CASES, f"on {DEVICE}")

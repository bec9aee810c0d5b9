"""Programs for `cargo xtask gpu`: on_gpu.py NAME [NUMBER]

Each prints `step N VALUE` for each of its steps, where the value depends on all steps so far. It ends after `STEPS` of
them. Without that variable it never ends, not even after an error, because the end of a restored program on its GPU has
hung a machine. Without a real GPU it computes on the CPU, and a job holds memory on the driver's double.
"""

import functools
import itertools
import os
import shutil
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from typing import Any

import cuda_driver
import real
from real import package

Steps = Iterator[object]

IS_REAL = "GPU_DOUBLES" not in os.environ
DEVICE = "cuda" if IS_REAL else "cpu"
HAS_DRIVER = IS_REAL or "SLURM_JOB_ID" in os.environ
WIDTH = 1024 if IS_REAL else 32
MAPPED_ITEMS = 30


@functools.cache
def seeded_torch() -> Any:
    os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"
    torch = package("torch")
    torch.use_deterministic_algorithms(True)
    torch.manual_seed(1)
    return torch


def network(width: int = WIDTH) -> Any:
    nn = seeded_torch().nn
    layers = [layer for _ in range(4) for layer in (nn.Linear(width, width), nn.GELU(), nn.Dropout(0.1))]
    return nn.Sequential(*layers).to(DEVICE)


def training(net: Any, rows: Callable[[int], int] = lambda _: 256, width: int = WIDTH) -> Steps:
    torch = seeded_torch()
    optimizer, scaler = torch.optim.AdamW(net.parameters()), torch.amp.GradScaler(DEVICE)
    for number in itertools.count():
        batch = torch.randn(rows(number), width, device=DEVICE)
        with torch.autocast(DEVICE, torch.float16):
            loss = (net(batch) - batch).square().mean()
        optimizer.zero_grad()
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        yield loss.item()


def mixed_precision() -> Steps:
    return training(network())


def workers() -> Steps:
    data, net = seeded_torch().utils.data, real.model().to(DEVICE)
    pictures = data.Subset(real.Pictures(), range(40))
    loader = data.DataLoader(pictures, 4, True, num_workers=2, pin_memory=IS_REAL, multiprocessing_context="fork")
    while True:
        for batch in loader:
            real.train(net, batch.to(DEVICE, non_blocking=True))
            yield real.weights(net)


def torch_compile() -> Steps:
    return training(seeded_torch().compile(network(), backend="inductor" if IS_REAL else "aot_eager"))


def graphs() -> Steps:
    torch, net = seeded_torch(), network()
    batch = torch.randn(256, WIDTH, device=DEVICE)
    optimizer = torch.optim.Adam(net.parameters(), capturable=IS_REAL)

    def step() -> None:
        optimizer.zero_grad()
        (net(batch) - batch).square().mean().backward()
        optimizer.step()

    replay = step
    if IS_REAL:
        torch.cuda.synchronize()
        with torch.cuda.stream(torch.cuda.Stream()):
            step()
        torch.cuda.synchronize()
        with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
            step()
        replay = graph.replay
    while True:
        batch.normal_()
        replay()
        yield net[0].weight.sum().item()


def expandable() -> Steps:
    """Let the segments grow and shrink all the time, so that they also do after a move."""
    os.environ["PYTORCH_CUDA_ALLOC_CONF"] = "expandable_segments:True"
    for number, loss in enumerate(training(network(), lambda number: WIDTH * (1 + number % 10))):
        if number % 10 == 9:
            seeded_torch().cuda.empty_cache()
        yield loss


def nccl() -> Steps:
    torch = seeded_torch()
    torch.distributed.init_process_group("nccl" if IS_REAL else "gloo", "tcp://127.0.0.1:29500", rank=0, world_size=1)
    for loss in training(torch.nn.parallel.DistributedDataParallel(network())):
        torch.distributed.all_reduce(total := torch.tensor(loss, device=DEVICE))
        yield total.item()


def text_sampler() -> Callable[[int], list[int]]:
    torch, transformers = seeded_torch(), package("transformers")
    # Sampling sums up probabilities, for which PyTorch has no kernel that it calls deterministic.
    torch.use_deterministic_algorithms(False)
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(n_embd=WIDTH, n_layer=2, n_head=4)).to(DEVICE).eval()

    def sample(token: int) -> list[int]:
        prompt = torch.tensor([[token]], device=DEVICE)
        tokens: list[int] = model.generate(prompt, do_sample=True, max_new_tokens=4, pad_token_id=0)[0].tolist()
        return tokens

    return sample


def generate() -> Steps:
    return map(text_sampler(), itertools.count(1))


def mapped() -> Steps:
    """Unlike the others, this program is saved by `gpunion.map`, and ends by itself."""
    sample = text_sampler()

    def answer(token: int) -> list[int]:
        time.sleep(float(os.environ["SLOW_STEP_S"]) if token > 5 and os.path.exists("slow") else 0)
        return sample(token)

    answers = []
    for _, tokens in package("gpunion").map(answer, range(1, MAPPED_ITEMS + 1)):
        answers.append(tokens)
        yield tokens
    print("result", answers, flush=True)


def jax() -> Steps:
    # By default JAX takes most of the GPU's memory, which may be more than the machine has to save it in.
    os.environ["XLA_PYTHON_CLIENT_PREALLOCATE"] = "false"
    os.environ["XLA_FLAGS"] = "--xla_gpu_autotune_level=0"
    library = package("jax")
    assert library.default_backend() == ("gpu" if IS_REAL else "cpu")
    # With a gain below 1, the state would decay to zero, which equals any other run's.
    gain = 2 / WIDTH**0.5
    step = library.jit(lambda state, key: library.numpy.tanh(state @ library.random.normal(key, state.shape) * gain))
    state = library.numpy.eye(WIDTH)
    for number in itertools.count():
        state = step(state, library.random.key(number))
        yield float(state[0, 0])


def cupy() -> Steps:
    arrays = package("cupy" if IS_REAL else "numpy")
    generator, state = arrays.random.RandomState(1), arrays.eye(WIDTH)
    while True:
        state = arrays.tanh(arrays.fft.fft(state @ generator.randn(WIDTH, WIDTH)).real * 2 / WIDTH)
        yield float(state[0, 0])


def nvml() -> Steps:
    for loss in mixed_precision():
        if HAS_DRIVER:
            cuda_driver.free_mib()
        yield loss


def nvidia_smi() -> Steps:
    stand_in = [sys.executable, "-c", "import cuda_driver, signal; cuda_driver.free_mib(); signal.pause()"]
    if HAS_DRIVER:
        monitor = [shutil.which("nvidia-smi") or "nvidia-smi", "-l", "1"] if IS_REAL else stand_in
        subprocess.Popen(monitor, stdout=subprocess.DEVNULL, cwd=os.path.dirname(__file__))
    return mixed_precision()


def timed() -> Steps:
    """Each value is the milliseconds of a training's step, as the median of fifty."""
    steps = training(network(4 * WIDTH), lambda _: 4 * WIDTH, 4 * WIDTH)
    while True:
        ends = [time.perf_counter() for _ in itertools.islice(steps, 51)]
        yield 1000 * sorted(end - start for start, end in itertools.pairwise(ends))[25]


def hold(mib: int) -> Steps:
    """Hold GPU memory that neither repeats nor compresses. Each value is its sum."""
    if not IS_REAL:
        cuda_driver.open_context()
        assert cuda_driver.allocate(mib), "the GPU is out of memory"
        return itertools.repeat(0)
    torch = seeded_torch()
    memory = torch.empty(mib << 17, dtype=torch.int64, device=DEVICE).random_(-(1 << 63), None)
    return (memory.sum().item() for _ in itertools.count())


def print_steps(name: str, *numbers: str) -> None:
    if HAS_DRIVER and not IS_REAL:
        cuda_driver.open_context()
        cuda_driver.allocate(1)
    count = int(os.environ["STEPS"]) if "STEPS" in os.environ else None
    for number, value in enumerate(itertools.islice(globals()[name](*map(int, numbers)), count), 1):
        print("step", number, value, flush=True)
        time.sleep(0.1 if count is None else 0)


if __name__ == "__main__":
    try:
        print_steps(*sys.argv[1:])
    except Exception as error:
        if "STEPS" in os.environ:
            raise
        traceback.print_exc()
        print("error", repr(error), flush=True)
        signal.pause()

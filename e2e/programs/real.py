"""Programs as researchers run them, for `cargo xtask survive`: real.py NAME.

Each prints `step N` for each of its steps, and then a `result` that depends on all of them.
"""

import http.server
import importlib
import os
import shutil
import sqlite3
import sys
import threading
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

STEPS = int(os.environ.get("STEPS", "60"))


def package(name: str) -> Any:
    """Import a package that only some of the programs need."""
    return importlib.import_module(name)


def steps(prints: bool = True) -> Iterator[int]:
    for number in range(STEPS):
        yield number
        if prints:
            print("step", number, flush=True)
        time.sleep(0.1)


def plain() -> object:
    return sum(steps())


def model() -> Any:
    torch = package("torch")
    torch.manual_seed(1)
    return torch.nn.Linear(224, 1)


def train(net: Any, batch: Any) -> None:
    net.zero_grad()
    (net(batch) - 1).pow(2).mean().backward()
    package("torch").optim.SGD(net.parameters(), lr=0.001).step()


def weights(net: Any) -> object:
    return [part.sum().item() for part in net.parameters()]


class Pictures:
    def __len__(self) -> int:
        return 32 * STEPS

    def __getitem__(self, index: int) -> Any:
        torch = package("torch")
        return torch.rand(3, 224, 224, generator=torch.Generator().manual_seed(index))


def loader() -> object:
    net = model()
    batches = package("torch.utils.data").DataLoader(Pictures(), batch_size=32, num_workers=2)
    for _, batch in zip(steps(), batches, strict=True):
        train(net, batch)
    return weights(net)


def lightning() -> object:
    library, torch, net, numbers = package("lightning"), package("torch"), model(), steps()

    def training_step(module: Any, batch: Any) -> Any:
        next(numbers)
        loss = (net(batch) - 1).pow(2).mean()
        module.log("loss", loss)
        return loss

    methods = {"training_step": training_step, "configure_optimizers": lambda _: torch.optim.SGD(net.parameters(), 0.001)}
    module = type("Module", (library.LightningModule,), methods)()
    module.net = net
    logger = package("lightning.pytorch.loggers").TensorBoardLogger("logs")
    trainer = library.Trainer(max_steps=STEPS, logger=logger, log_every_n_steps=1, enable_progress_bar=False)
    trainer.fit(module, torch.utils.data.DataLoader(Pictures(), batch_size=1))
    return weights(net)


def distributed() -> object:
    torch = package("torch")
    torch.distributed.init_process_group("gloo")
    rank = torch.distributed.get_rank()
    net = torch.nn.parallel.DistributedDataParallel(model())
    for number in steps(prints=rank == 0):
        train(net, Pictures()[2 * number + rank])
    torch.distributed.destroy_process_group()
    return weights(net) if rank == 0 else None


class Echo(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(len(self.path) - 1))
        self.end_headers()
        self.wfile.write(self.path[1:].encode())


def server() -> None:
    echo = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Echo)
    Path("port").write_text(str(echo.server_port))
    echo.serve_forever()


def tracked() -> object:
    """Report as MLflow's and Weights & Biases' clients do: a request that is cut off is made again."""
    requests = package("requests")
    session = requests.Session()
    session.mount("http://", requests.adapters.HTTPAdapter(max_retries=requests.adapters.Retry(3)))
    return sum(int(session.get(f"http://127.0.0.1:{Path('port').read_text()}/{n}").text) for n in steps())


def listening() -> object:
    echo = http.server.ThreadingHTTPServer(("0.0.0.0", 0), Echo)
    threading.Thread(target=echo.serve_forever, daemon=True).start()
    return sum(int(urllib.request.urlopen(f"http://127.0.0.1:{echo.server_port}/{n}").read()) for n in steps())


def weighted(data: Any, weight: int) -> int:
    return int(data.sum()) * weight


def parallel() -> object:
    joblib, numpy = package("joblib"), package("numpy")
    # So large that the workers get it through /dev/shm.
    data = numpy.arange(1 << 20)
    with joblib.Parallel(n_jobs=2) as workers:
        return sum(sum(workers(joblib.delayed(weighted)(data, n) for _ in range(4))) for n in steps())


def dask() -> object:
    with package("distributed").Client(n_workers=2, threads_per_worker=1, dashboard_address=":0"):
        data = package("dask.array").arange(1 << 20, chunks=1 << 17)
        return sum((data * number).sum().compute() for number in steps())


def study() -> object:
    optuna = package("optuna")
    sqlite3.connect("study.db").execute("PRAGMA journal_mode=WAL")
    found = optuna.create_study(storage="sqlite:///study.db", sampler=optuna.samplers.TPESampler(seed=1))
    for _ in steps():
        found.optimize(lambda trial: (trial.suggest_float("x", -9, 9) - 2) ** 2, n_trials=1)
    return len(found.trials), found.best_value


def arrays() -> object:
    mapped = package("numpy").memmap("mapped", dtype="int64", mode="w+", shape=1 << 17)
    with package("h5py").File("rows.h5", "w") as file:
        rows = file.create_dataset("rows", (STEPS, len(mapped)), dtype="int64")
        for number in steps():
            mapped += 1
            rows[number] = mapped
    return package("h5py").File("rows.h5")["rows"][:].sum(), mapped.sum()


def reinstalled() -> object:
    """Have numpy's files removed and written anew, as pip does it."""
    installed = next(Path(sys.prefix).glob("lib/*/site-packages"))

    def install() -> None:
        shutil.rmtree("lib", ignore_errors=True)
        for name in ("numpy", "numpy.libs"):
            shutil.copytree(installed / name, Path("lib", name))

    install()
    sys.path.insert(0, "lib")
    numpy = package("numpy")
    install()
    return sum(numpy.linalg.norm(numpy.full((9, 9), number)) for number in steps())


def mpi() -> object:
    library = package("mpi4py.MPI")
    world = library.COMM_WORLD
    total = sum(world.allreduce(number + world.rank) for number in steps(prints=world.rank == 0))
    return total if world.rank == 0 else None


if __name__ == "__main__":
    result = globals()[sys.argv[1]]()
    if result is not None:
        print("result", result, flush=True)

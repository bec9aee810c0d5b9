"""Checks `gpunion.map` with PyTorch and a real language model. It plays the node itself, and needs no cluster.

Without arguments it runs all cases. With a case's name, it is one start of that case's job.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LEAVE_AT = "GPUN_LEAVE_AT"


def mapped(function: Callable[[Any], Any], items: Any, batch: int | None = None) -> Iterator[Any]:
    """Yields the results, and has the job leave after as many as a variable says."""
    gpunion: Any = __import__("gpunion")
    for count, (_, result) in enumerate(gpunion.map(function, items, batch=batch), 1):
        yield result
        if count == int(os.environ.get(LEAVE_AT, "0")) and os.environ.get("RANK", "0") == "0":
            Path(os.environ["GPUN_TRAINING_DOOR"], "request").write_text("1 leave\n")
            time.sleep(600)


def load() -> tuple[Any, Any, Any]:
    torch: Any = __import__("torch")
    transformers: Any = __import__("transformers")
    torch.manual_seed(1)
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL, padding_side="left")
    return torch, tokenizer, transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)


def sampling() -> object:
    torch, tokenizer, model = load()

    def generate(prompts: list[str]) -> Any:
        inputs = tokenizer(prompts, return_tensors="pt", padding=True)
        return tokenizer.batch_decode(model.generate(**inputs, do_sample=True, max_new_tokens=4))

    return list(mapped(torch.no_grad()(generate), ["My favourite word is"] * 8, batch=2))


def pipeline() -> object:
    _, tokenizer, model = load()
    generate = __import__("transformers").pipeline("text-generation", model=model, tokenizer=tokenizer)
    return list(mapped(lambda prompt: generate(prompt, max_new_tokens=3), ["One", "Two", "Three", "Four", "Five"]))


def small_model() -> tuple[Any, Any, Any]:
    torch: Any = __import__("torch")
    torch.manual_seed(1)
    torch.set_grad_enabled(False)
    return torch, torch.nn.Sequential(torch.nn.Linear(3000, 3000), torch.nn.Linear(3000, 2)), torch.rand(8, 3000)


def sweep(change: Callable[[Any], object]) -> object:
    """A second start skips the first setting, as a script does whose result exists."""
    _, model, rows = small_model()
    if os.environ["SLURM_RESTART_COUNT"] != "0":
        change(model)
    return [result.tolist() for result in mapped(model, rows)]


def weights() -> object:
    return sweep(lambda model: model[0].weight.data[1234, 567].add_(1))


def patched() -> object:
    return sweep(lambda model: setattr(model[0], "forward", lambda row: row))


def hooks() -> object:
    _, model, rows = small_model()
    sums: list[float] = []
    model[0].register_forward_hook(lambda *arguments: sums.append(float(arguments[2].sum())))
    list(mapped(model, rows))
    return sums


def cache() -> object:
    torch, _, model = load()
    past = __import__("transformers").DynamicCache()

    def predict(token: int) -> int:
        return int(model(torch.tensor([[token]]), past_key_values=past).logits.argmax())

    return list(mapped(predict, range(100, 106)))


def ranks(is_collective_inside: bool = False) -> object:
    torch, model, rows = small_model()
    torch.distributed.init_process_group("gloo")

    def total(tensor: Any) -> Any:
        torch.distributed.all_reduce(tensor)
        return tensor

    def embed(batch: list[Any]) -> Any:
        embedded = model(torch.stack(batch))
        return total(embedded) if is_collective_inside else embedded

    return [total(result).tolist() for result in mapped(embed, rows + torch.distributed.get_rank(), batch=2)]


def collective() -> object:
    return ranks(is_collective_inside=True)


# Each case with what its second start must say.
CASES = {
    sampling: "results are those of an earlier start",
    pipeline: "results are those of an earlier start",
    weights: "differs in a model's weights",
    patched: "the saved map differs",
    hooks: "the variable sums changes",
    cache: "the variable past changes",
    ranks: "results are those of an earlier start",
    collective: "communicates with other ranks",
}


def start(case: Callable[[], object], folder: Path, restarts: int, leave_at: int = 0) -> tuple[str, str]:
    """Returns the job's result and its messages. A job that is to leave is killed when it has answered."""
    reports = folder / f"door{restarts}/reports"
    reports.mkdir(parents=True)
    variables = {
        "GPUN_TRAINING_DOOR": str(reports.parent),
        "GPUN_TRAINING_STATE": str(folder / "state"),
        "GPUN_TRAINING_SEED": "1",
        "PYTHONPATH": str(Path(__file__).resolve().parents[3] / "python"),
        "SLURM_RESTART_COUNT": str(restarts),
        LEAVE_AT: str(leave_at),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(20000 + os.getpid() % 10000),
    }
    size = 2 if case in (ranks, collective) else 1
    command = [sys.executable, os.path.abspath(__file__), case.__name__]
    with (folder / "out").open("w") as out, (folder / "err").open("w") as err:
        environments = [{**os.environ, **variables, "RANK": str(rank), "WORLD_SIZE": str(size)} for rank in range(size)]
        processes = [subprocess.Popen(command, cwd=folder, env=each, stdout=out, stderr=err) for each in environments]
    while leave_at and all(process.poll() is None for process in processes):
        states = {json.loads(report.read_text())["state"] for report in reports.glob("*.json")}
        if (reports.parent / "request").exists() and "training" not in states:
            for process in processes:
                process.send_signal(signal.SIGKILL)
        time.sleep(0.1)
    statuses = [process.wait() for process in processes]
    said = (folder / "err").read_text()
    assert statuses == [-signal.SIGKILL if leave_at else 0] * size, said
    return (folder / "out").read_text(), said


def check(case: Callable[[], object]) -> None:
    with tempfile.TemporaryDirectory() as one, tempfile.TemporaryDirectory() as other:
        undisturbed, _ = start(case, Path(one), 1)
        start(case, Path(other), 0, leave_at=4)
        resumed, said = start(case, Path(other), 1)
    assert resumed == undisturbed and resumed, (resumed, undisturbed)
    assert CASES[case] in said, said
    print(f"ok {case.__name__}: {said[said.find('gpunion: ') :].splitlines()[0]}", flush=True)


if __name__ == "__main__":
    if len(sys.argv) == 1:
        for each in CASES:
            check(each)
    elif (result := globals()[sys.argv[1]]()) and os.environ["RANK"] == "0":
        print(result)

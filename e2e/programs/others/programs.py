"""Programs for `cargo xtask survive "other programs"`: programs.py FUNCTION [ARGUMENT...]

`prepare` writes the data of all of them. `compare` measures how far the results in two folders differ.
"""

import csv
import functools
import importlib
import json
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

MODELS = {
    "smollm2": "HuggingFaceTB/SmolLM2-135M-Instruct",
    "minilm": "sentence-transformers/all-MiniLM-L6-v2",
    "distilgpt2": "distilbert/distilgpt2",
}
IMAGES = 8
TASK = """task: sums
dataset_path: json
dataset_kwargs: {data_files: {test: sums.jsonl}}
test_split: test
output_type: generate_until
doc_to_text: question
doc_to_target: answer
generation_kwargs: {until: ["\\n"], max_gen_toks: 1, do_sample: false}
metric_list: [{metric: exact_match}]
"""
UNET = {
    "_class_name": "UNet2DModel",
    "sample_size": 16,
    "block_out_channels": [32, 32],
    "layers_per_block": 1,
    "down_block_types": ["DownBlock2D"] * 2,
    "up_block_types": ["UpBlock2D"] * 2,
}

library: Callable[[str], Any] = importlib.import_module


def download(folder: str) -> None:
    for name, repository in MODELS.items():
        patterns = ["*.json", "*.txt", "model.safetensors"]
        library("huggingface_hub").snapshot_download(repository, local_dir=Path(folder, name), allow_patterns=patterns)


def prepare() -> None:
    """Each image has one bright square."""
    for number in range(IMAGES):
        image = library("PIL.Image").new("RGB", (64, 64))
        image.paste((255, 255 * (number % 2), 255), (4 * number, 16, 4 * number + 32, 48))
        for folder in ("images", f"classes/train/{number % 2}", f"classes/validation/{number % 2}", "labels"):
            Path(folder).mkdir(parents=True, exist_ok=True)
            if folder != "labels":
                image.save(f"{folder}/{number}.png")
        Path(f"labels/{number}.txt").write_text(f"0 {(4 * number + 16) / 64} 0.5 0.5 0.5\n")
    Path("boxes.yaml").write_text("train: images\nval: images\nnames: [box]\n")
    Path("unet.json").write_text(json.dumps(UNET))
    Path("tasks").mkdir()
    Path("tasks/sums.yaml").write_text(TASK)
    sums = [{"question": f"{number} + 1 =", "answer": f" {number + 1}"} for number in range(100)]
    Path("sums.jsonl").write_text("".join(f"{json.dumps(each)}\n" for each in sums))


def pretrained(name: str, kind: str) -> tuple[Any, Any]:
    transformers = library("transformers")
    folder = Path(os.environ["MODELS"], name)
    library("torch").set_grad_enabled(False)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder, padding_side="left")
    return tokenizer, getattr(transformers, kind).from_pretrained(folder, dtype="float32")


def prompts() -> None:
    tokenizer, model = pretrained("smollm2", "AutoModelForCausalLM")

    def generate(batch: list[str]) -> Any:
        inputs = tokenizer(batch, return_tensors="pt", padding=True)
        return tokenizer.batch_decode(model.generate(**inputs, do_sample=True, max_new_tokens=4))

    questions = [f"My favourite word number {number % 50} is" for number in range(200)]
    with open("result.jsonl", "w") as file:
        for pair in library("gpunion").map(paced(generate), questions, batch=2):
            print(json.dumps(pair), file=file)


def embeddings() -> None:
    distributed = library("torch.distributed")
    distributed.init_process_group("gloo")
    tokenizer, model = pretrained("minilm", "AutoModel")

    def embed(batch: list[str]) -> Any:
        return model(**tokenizer(batch, return_tensors="pt", padding=True)).pooler_output

    sentences = [f"This is sentence {number}." for number in range(800)][distributed.get_rank() :: 2]
    own = [vector.tolist() for _, vector in library("gpunion").map(paced(embed), sentences, batch=4)]
    shares = [None, None]
    distributed.all_gather_object(shares, own)
    if distributed.get_rank() == 0:
        Path("result.jsonl").write_text(json.dumps(shares))


def paced(function: Callable[[Any], Any]) -> Callable[[Any], Any]:
    @functools.wraps(function)
    def call(batch: Any) -> Any:
        library("sitecustomize").step()
        return function(batch)

    return call


def folds() -> None:
    """The validation's loss rises, so the best weights are early ones. Both folds write them to one file."""
    keras = library("keras")
    keras.utils.set_random_seed(1)
    results = []
    for fold in range(2):
        x = library("numpy").random.default_rng(fold).normal(size=(64, 4)).astype("float32")
        y = x.sum(axis=1, keepdims=True)
        model = keras.Sequential([keras.layers.Dense(8), keras.layers.Dropout(0.2), keras.layers.Dense(1)])
        model.compile(keras.optimizers.Adam(0.05), "mse")
        callbacks = [
            keras.callbacks.ModelCheckpoint("best.weights.h5", save_best_only=True, save_weights_only=True),
            keras.callbacks.CSVLogger(f"log-{fold}.csv"),
            keras.callbacks.LambdaCallback(on_train_batch_end=library("sitecustomize").step),
        ]
        history = model.fit(x, y, batch_size=8, epochs=6, validation_data=(x, -y), callbacks=callbacks, verbose=2)
        model.load_weights("best.weights.h5")
        weights = [each.tolist() for each in model.get_weights()]
        results += [history.history, weights, Path(f"log-{fold}.csv").read_text()]
    Path("result.jsonl").write_text(json.dumps(results))


def boxes() -> None:
    settings = {"data": "boxes.yaml", "imgsz": 64, "batch": 2, "nbs": 2, "epochs": 25, "plots": False, "device": "cpu"}
    seed = int(os.environ.get("SEED", "1"))
    library("ultralytics").YOLO("yolo11n.yaml").train(project=str(Path("runs").resolve()), seed=seed, **settings)


def results_in(folder: Path) -> tuple[object, list[Any]]:
    """Returns what must be equal in any case, and the trained weights."""
    torch = library("torch")
    if (folder / "result.jsonl").exists():
        return (folder / "result.jsonl").read_text(), []
    if samples := sorted(folder.glob("scores/*/samples_*.jsonl")):
        rows = map(json.loads, samples[-1].read_text().splitlines())
        return [(row["doc_id"], row["resps"], row["exact_match"]) for row in rows], []
    if (folder / "ddpm").exists():
        weights = library("safetensors.torch").load_file(folder / "ddpm/unet/diffusion_pytorch_model.safetensors")
        return sorted(weights), list(weights.values())
    (table,) = folder.glob("runs/*/*.csv")
    (last,) = [*folder.glob("runs/*/last.pth.tar"), *folder.glob("runs/*/weights/last.pt")]
    saved = torch.load(last, weights_only=False)
    weights = saved["state_dict"] if "state_dict" in saved else saved["model"].state_dict()
    epochs = [row[0] for row in csv.reader(table.read_text().splitlines())]
    return (table.parent.name, epochs), [each for each in weights.values() if each.is_floating_point()]


def compare(undisturbed: str, other: str) -> None:
    (expected, first), (found, second) = results_in(Path(undisturbed)), results_in(Path(other))
    if found != expected:
        sys.exit(f"the results differ: {str(found)[:1000]} for {str(expected)[:1000]}")
    distance = sum(float((one.double() - other.double()).square().sum()) for one, other in zip(first, second))
    norm = sum(float(one.double().square().sum()) for one in first)
    print(f"the weights differ by {100 * (distance / norm) ** 0.5:.2g} %" if distance else "equal")


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])

"""Stops fits of Hugging Face's Trainer without a cluster, and compares them with undisturbed ones."""

import collections
import copy
import dataclasses
import importlib
import inspect
import os
import random
import textwrap
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import harness
import numpy  # type: ignore[import-not-found]
import peft  # type: ignore[import-not-found]
import torch  # type: ignore[import-not-found]
import transformers  # type: ignore[import-not-found]
from trainer_parts import Regression, make_arguments, make_samples
from transformers import EarlyStoppingCallback, GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback
from transformers.trainer_utils import get_last_checkpoint  # type: ignore[import-not-found]

# With 22 samples and batches of 4, an epoch has 6 batches, of which the last is short.
SAMPLES = 22
EVALUATING: dict[str, Any] = {"eval_strategy": "steps", "eval_steps": 3, "save_strategy": "steps", "save_steps": 3}
PERSISTENT: dict[str, Any] = {"dataloader_num_workers": 1, "dataloader_persistent_workers": True}


class Recorder(TrainerCallback):  # type: ignore[misc]
    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        harness.step(f"{state.global_step} {state.epoch}")


class Augmented(torch.utils.data.Dataset):  # type: ignore[misc]
    """Adds noise from all three global generators."""

    def __init__(self) -> None:
        self.samples = make_samples(SAMPLES)

    def __len__(self) -> int:
        return len(self.samples)

    def __getitem__(self, index: int) -> dict[str, Any]:
        sample = self.samples[index]
        return {**sample, "x": sample["x"] + 0.1 * (torch.randn(8) + random.random() + numpy.random.rand())}


class Stream(torch.utils.data.IterableDataset):  # type: ignore[misc]
    """Ends before the training does, so that Trainer reads it several times."""

    def __iter__(self) -> Iterator[dict[str, Any]]:
        samples = Augmented()
        return (samples[index] for index in range(20))


class Annealed(Regression):
    def __init__(self) -> None:
        super().__init__()
        self.norm = torch.nn.BatchNorm1d(8)
        self.scale = 1.0

    def forward(self, x: Any, labels: Any) -> dict[str, Any]:
        self.scale *= 0.95
        return super().forward(self.norm(x) * self.scale, labels)


class Cramped(Regression):
    def forward(self, x: Any, labels: Any) -> dict[str, Any]:
        if len(x) > 4:
            raise RuntimeError("CUDA out of memory.")
        return super().forward(x, labels)


class Meddler(TrainerCallback):  # type: ignore[misc]
    """Changes the weights at each epoch's start, freezes a layer, cuts an epoch short, and keeps an average."""

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self.epochs = 0
        self.average = copy.deepcopy(kwargs["model"].output)

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self.epochs += 1
        kwargs["model"].output.weight.data.mul_(1 - 0.01 * self.epochs)

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self.average.weight.data.lerp_(kwargs["model"].output.weight.data, 0.1)
        if state.global_step == 4:
            control.should_epoch_stop = True
            kwargs["model"].hidden.bias.requires_grad_(False)


class OwnLoader(Trainer):  # type: ignore[misc]
    """Gives Trainer a loader of PyTorch's that Accelerate has not prepared."""

    def get_train_dataloader(self) -> Any:
        workers = {"num_workers": 1, "persistent_workers": True}
        return torch.utils.data.DataLoader(make_samples(SAMPLES), batch_size=4, shuffle=True, **workers)


def make_trainer(
    model: Callable[[], Any] = Regression,
    data: Callable[[], Any] = Augmented,
    callbacks: Sequence[Any] = (),
    kind: Any = Trainer,
    **changes: Any,
) -> Any:
    transformers.set_seed(1)
    arguments = make_arguments(**{"max_steps": 14, "logging_steps": 4, **changes})
    datasets = {"train_dataset": data(), "eval_dataset": make_samples(8)}
    return kind(model=model(), args=arguments, callbacks=[*callbacks, Recorder()], **datasets)


def record(trainer: Any, output: Any) -> None:
    """Records the weights, the logged losses, the user's checkpoints and the generator's next number."""
    # A loss that was summed over two attempts is rounded differently.
    losses = [entry.get("loss", entry.get("eval_loss", 0)) for entry in trainer.state.log_history]
    rounded = [round(loss, 2) for loss in [*losses, output.training_loss]]
    trainer.accelerator.wait_for_everyone()
    checkpoints = sorted(str(path) for path in Path("output").glob("*/*"))
    harness.result(trainer.model, output.global_step, rounded, checkpoints, torch.rand(1))


def train(**settings: Any) -> None:
    trainer = make_trainer(**settings)
    record(trainer, trainer.train())


def expect_in(output: str, *phrases: str) -> None:
    for phrase in phrases:
        assert phrase in output, f"{phrase!r} is not in:\n{output}"


def equal(program: harness.Program, stops: Sequence[int], ranks: int = 1) -> str:
    """Checks a program that is stopped after these steps, and that the package has no complaint."""
    output = harness.compare(program, stops, ranks)
    ordinary = ("training is saved at step", "training resumes at step", "training had finished", "is untested")
    lines = [line for line in output.splitlines() if "gpunion: " in line]
    complaints = [line for line in lines if not any(phrase in line for phrase in ordinary)]
    assert not complaints, complaints
    return output


def case(stops: Sequence[int], ranks: int = 1, **settings: Any) -> Callable[[], object]:
    return partial(equal, partial(train, **settings), stops, ranks)


def with_held_tensors() -> None:
    """Holds a buffer as a CUDA graph does, has a tensor for its rate, and names another kernel in each attempt."""
    trainer = make_trainer(model=Annealed)
    rate, mean = torch.tensor(0.01), trainer.model.norm.running_mean.detach()
    foreach = None if int(os.environ["SLURM_RESTART_COUNT"]) % 2 else False
    trainer.optimizer = torch.optim.Adam(trainer.model.parameters(), lr=rate, foreach=foreach)
    record(trainer, trainer.train())
    (group,) = trainer.optimizer.param_groups
    assert group["foreach"] is foreach
    assert mean.data_ptr() == trainer.model.norm.running_mean.data_ptr()


def names_the_step() -> None:
    expect_in(equal(train, [1, 6, 7, 13]), *(f"gpunion: training resumes at step {step}\n" for step in (1, 6, 7, 13)))


def finds_the_batch_size_again() -> None:
    program = partial(train, model=Cramped, auto_find_batch_size=True, per_device_train_batch_size=5)
    expect_in(harness.compare(program, [3]), "training resumes at step 3")


def stopped_at_the_last_step() -> None:
    expect_in(equal(train, [14]), "training had finished at step 14")
    with harness.new_job(requests={14: "leave"}) as job:
        job.complete(train)
        job.expect("unfinished" not in job.reports()[0], "its saves would be kept")


def with_lora(*, changes_base: bool = False) -> None:
    def make_model() -> Any:
        torch.rand(int(os.environ["SLURM_RESTART_COUNT"]) * changes_base)
        config = GPT2Config(vocab_size=32, n_positions=8, n_embd=8, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
        adapter = peft.LoraConfig(r=2, lora_dropout=0.1, fan_in_fan_out=True, task_type="CAUSAL_LM")
        return peft.get_peft_model(GPT2LMHeadModel(config), adapter)

    def make_texts() -> list[dict[str, Any]]:
        return [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(32, (SAMPLES, 8))]

    train(model=make_model, data=make_texts)


def names_a_changed_base() -> None:
    with harness.new_job(requests={3: "leave"}) as job:
        job.complete(partial(with_lora, changes_base=True))
        expect_in(job.output(), "resumes at step 3 without its base model, which has changed")


def with_meddling_callback() -> None:
    meddler = Meddler()
    train(model=Annealed, callbacks=[meddler])
    harness.result(meddler.average, meddler.epochs)


def with_early_stopping() -> None:
    stopping = EarlyStoppingCallback(early_stopping_patience=3, early_stopping_threshold=100)
    best = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": True}
    plateau = {"lr_scheduler_type": "reduce_lr_on_plateau", "lr_scheduler_kwargs": {"patience": 0, "mode": "max"}}
    train(callbacks=[stopping], max_steps=30, save_total_limit=2, **EVALUATING, **best, **plateau)


def with_logging_callback() -> None:
    class Logging(TrainerCallback):  # type: ignore[misc]
        def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            Path(f"steps-{args.process_index}.log").write_text("step\n")

        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            with open(f"steps-{args.process_index}.log", "a") as log:
                print(state.global_step, file=log)

    train(callbacks=[Logging()])
    harness.result([path.read_text() for path in sorted(Path().glob("steps-*"))])


def with_counting_subclass() -> None:
    class Counting(Trainer):  # type: ignore[misc]
        def __init__(self, **options: Any) -> None:
            super().__init__(**options)
            self._samples = 0
            self._sizes: dict[str, Any] = {"train": collections.defaultdict(list)}

        def compute_loss(self, model: Any, inputs: Any, **options: Any) -> Any:
            self._samples += len(inputs["x"])
            self._sizes["train"][self.state.global_step % 5].append(len(inputs["x"]))
            return super().compute_loss(model, inputs, **options)

    trainer = make_trainer(kind=Counting)
    record(trainer, trainer.train())
    harness.result(trainer._samples, trainer._sizes)


def from_a_checkpoint_that_is_rotated() -> None:
    if not os.path.exists("output"):
        make_trainer(max_steps=3, **EVALUATING).train()
    trainer = make_trainer(save_total_limit=1, **EVALUATING)
    record(trainer, trainer.train(resume_from_checkpoint="output/checkpoint-3"))


def follows_the_rotation() -> None:
    output = harness.compare(from_a_checkpoint_that_is_rotated, [8])
    expect_in(output, "so output/checkpoint-6 takes its place", "training resumes at step 8")


def twice_with_one_trainer() -> None:
    trainer = make_trainer(max_steps=5, load_best_model_at_end=True, **EVALUATING)
    first = trainer.train()
    harness.result(
        trainer.model, first.global_step, trainer.state.best_model_checkpoint, trainer.evaluate()["eval_loss"]
    )
    record(trainer, trainer.train())


def skipping_finished_fits() -> None:
    for rate in (0.01, 0.02):
        mark = Path(f"{rate}.done")
        if not mark.exists():
            train(learning_rate=rate, max_steps=5)
            mark.touch()


def resuming_by_itself() -> None:
    trainer = make_trainer(save_total_limit=2, **EVALUATING)
    record(trainer, trainer.train(resume_from_checkpoint=get_last_checkpoint("output")))


def from_a_given_checkpoint(step: int) -> None:
    if not os.path.exists("given"):
        make_trainer(output_dir="given", max_steps=step, save_strategy="steps").train()
    trainer = make_trainer(dataloader_num_workers=1)
    record(trainer, trainer.train(resume_from_checkpoint=f"given/checkpoint-{step}"))


def newer_checkpoint_of_the_user() -> None:
    """The second attempt crashes after the user's checkpoint of step 9, which is newer than the package's."""

    class Crash(TrainerCallback):  # type: ignore[misc]
        def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            if state.global_step == 9:
                os._exit(0)

    def program() -> None:
        trainer = make_trainer(callbacks=[Crash()], **EVALUATING)
        trainer.train(resume_from_checkpoint=get_last_checkpoint("output"))

    with harness.new_job(requests={4: "leave"}) as job:
        job.complete(program)
        job.complete(program)
        steps = [int(line.split()[0]) for line in job.steps()]
        job.expect(steps == list(range(1, 15)), f"the steps are {steps}")
        expect_in(job.output(), "starts at step 9: the program's own checkpoint is newer")


def starts_over(program: harness.Program, phrase: str) -> None:
    """Checks that the second attempt of a program starts at step 0, says why, and ends like an undisturbed run."""
    steps, results = harness.undisturbed(program, environment={"SLURM_RESTART_COUNT": "1"})
    with harness.new_job(requests={4: "leave"}) as job:
        job.complete(program)
        job.expect(job.steps()[4:] == steps and job.results() == results, "the second attempt differs")
        expect_in(job.output(), f"training starts at step 0: {phrase}")


def with_changed_rate() -> None:
    train(learning_rate=0.01 if os.environ["SLURM_RESTART_COUNT"] == "0" else 0.02)


def with_changed_buffer() -> None:
    """The saved buffer does not fit, which PyTorch notices only after it has loaded the other weights."""

    def make_model() -> Any:
        model = Regression()
        model.register_buffer("table", torch.zeros(1 + int(os.environ["SLURM_RESTART_COUNT"])))
        return model

    train(model=make_model)


def saves_at_every_step() -> None:
    expected = harness.undisturbed(train)
    with harness.new_job(requests=dict.fromkeys(range(1, 14), "keep")) as job:
        job.complete(train)
        job.expect((job.steps(), job.results()) == expected, "saving has changed the training")


def persistent_augmentation_warns() -> None:
    program = partial(train, **PERSISTENT)
    with harness.new_job(requests={8: "leave"}) as job:
        job.complete(program)
        job.expect(len(job.steps()) == 14, "steps are lost or repeated")
        expect_in(job.output(), "will not equal those of an undisturbed run")


def declines(program: harness.Program, phrase: str) -> None:
    expected = harness.undisturbed(program)
    with harness.new_job(requests={3: "leave"}) as job:
        job.complete(program)
        job.expect((job.steps(), job.results()) == expected, "the training has changed")
        job.expect([report["state"] for report in job.reports()] == ["declined"], f"it reports {job.reports()}")
        job.expect(job.output().count("gpunion: ") == 1, "it says more than one line")
        expect_in(job.output(), phrase)


def as_version(version: str) -> None:
    """Trains with the package attached anew to a Trainer that claims another version."""
    loop = Trainer._inner_training_loop
    if hasattr(loop, "__wrapped__"):
        Trainer._inner_training_loop = loop.__wrapped__
        handler = transformers.trainer.CallbackHandler
        handler.on_train_begin = handler.on_train_begin.__wrapped__
        transformers.trainer.__version__ = version
        __import__("gpunion._trainer")._trainer.attach(transformers.trainer)
    train()


def with_tensor_parallelism() -> None:
    trainer = make_trainer(max_grad_norm=0)
    trainer.is_tp_enabled = True
    record(trainer, trainer.train())


def with_own_loop() -> None:
    loop = inspect.unwrap(Trainer._inner_training_loop)
    train(kind=type("OwnLoop", (Trainer,), {"_inner_training_loop": loop}))


def attaches_to_a_newer_version() -> None:
    expect_in(equal(partial(as_version, "5.99.0"), [3]), "transformers 5.99.0 is untested")


def with_a_recompiled_loop() -> None:
    """Replaces the loop as Unsloth does, which also checks the name afterwards."""
    source = textwrap.dedent(inspect.getsource(Trainer._inner_training_loop))
    names = dict(vars(transformers.trainer))
    exec(source.replace("_inner_training_loop", "_fast_loop", 1), names)  # noqa: S102
    Trainer._inner_training_loop = names["_fast_loop"]
    train()
    assert Trainer._inner_training_loop.__name__ == "_fast_loop"


def with_a_head_outside_the_model() -> None:
    class WithHead(Trainer):  # type: ignore[misc]
        def compute_loss(self, model: Any, inputs: Any, **options: Any) -> Any:
            return model(head(inputs["x"]), inputs["labels"])["loss"]

    trainer = make_trainer(kind=WithHead)
    head = torch.nn.Linear(8, 8)
    trainer.optimizer = torch.optim.AdamW([*trainer.model.parameters(), *head.parameters()], lr=0.01)
    trainer.optimizer.register_step_post_hook(lambda *_: head.zero_grad())
    record(trainer, trainer.train())
    harness.result(head)


def on_unlike_machines(data_shift: float = 1e-4) -> None:
    """Each attempt has other CPUs and kernels. The second compiles its model, and has room for a larger batch."""
    machine = int(os.environ["SLURM_RESTART_COUNT"])

    def make_model() -> Any:
        model = Regression() if machine == 1 else Cramped()
        model.hidden = torch.compile(model.hidden, backend="eager") if machine == 1 else model.hidden
        return model

    def make_data() -> list[dict[str, Any]]:
        # The model does not get this field, so the results can be compared bit for bit.
        return [{**each, "cached": each["x"] + data_shift * machine} for each in make_samples(SAMPLES)]

    trainer = make_trainer(make_model, make_data, auto_find_batch_size=True, per_device_train_batch_size=5)
    settings = {"dataset_num_proc": 1 + machine, "model_init_kwargs": {"dtype": str(machine), "revision": "main"}}
    fields = [(name, Any, dataclasses.field(default=None)) for name in settings]
    trainer.args.__class__ = dataclasses.make_dataclass("Arguments", fields, bases=(type(trainer.args),))
    vars(trainer.args).update(settings)
    trainer.train()
    harness.result(list(trainer.model.parameters()))


def with_buffered_generations() -> None:
    trl = importlib.import_module("trl")
    tokenizers = importlib.import_module("tokenizers")
    transformers.set_seed(1)
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({f"w{number}": number for number in range(16)}, "w1"))
    config = GPT2Config(vocab_size=16, n_positions=8, n_embd=8, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
    settings = {"num_iterations": 2, "num_generations": 2, "max_completion_length": 4, "per_device_train_batch_size": 4}
    trainer = trl.GRPOTrainer(
        GPT2LMHeadModel(config),
        lambda completions, **_: [float(len(each)) for each in completions],
        trl.GRPOConfig("output", max_steps=6, learning_rate=0.01, use_cpu=True, bf16=False, **settings),
        importlib.import_module("datasets").Dataset.from_dict({"prompt": [f"w{number}" for number in range(2, 12)]}),
        processing_class=transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="w0", pad_token="w0"),
        callbacks=[Recorder()],
    )
    trainer.train()
    harness.result(trainer.model)


CASES: dict[str, Callable[[], object]] = {
    "dropout-and-augmentation": names_the_step,
    "rehearsal": partial(harness.rehearse, train, 2, "equal"),
    "rehearsal-of-two-ranks": partial(harness.rehearse, train, 2, "equal", ranks=2),
    "last-step": stopped_at_the_last_step,
    "accumulation": case([1, 2, 3], gradient_accumulation_steps=4, max_steps=-1, num_train_epochs=3),
    "short-last-step": case([1, 5], gradient_accumulation_steps=4, per_device_train_batch_size=2),
    "by-epochs": case([6, 8], eval_strategy="epoch", save_strategy="epoch", logging_strategy="epoch"),
    "found-batch-size": finds_the_batch_size_again,
    "workers": case([2, 6, 9], dataloader_num_workers=2),
    "persistent-workers": case([2, 9], data=partial(make_samples, SAMPLES), **PERSISTENT, **EVALUATING),
    "persistent-augmentation": persistent_augmentation_warns,
    "own-loader": case([2, 6, 9], kind=OwnLoader),
    "stream": case([2, 5, 8], data=Stream),
    "stream-with-accumulation": case([2, 3, 4], data=Stream, gradient_accumulation_steps=2),
    "ignore-data-skip": case([4], ignore_data_skip=True, eval_on_start=True, save_only_model=True, **EVALUATING),
    "held-tensors": partial(equal, with_held_tensors, [3]),
    "lora": partial(equal, with_lora, [3, 8]),
    "changed-base": names_a_changed_base,
    "callback": partial(equal, with_meddling_callback, [2, 4, 7]),
    "logs-of-two-ranks": partial(equal, with_logging_callback, [2, 7], 2),
    "subclass": partial(equal, with_counting_subclass, [2, 7]),
    "rotated-checkpoint": follows_the_rotation,
    "early-stopping": partial(equal, with_early_stopping, [4, 6, 10]),
    "two-fits": partial(equal, twice_with_one_trainer, [2, 7]),
    "skipped-fit": partial(equal, skipping_finished_fits, [2, 7]),
    "own-resume": partial(equal, resuming_by_itself, [2, 4, 9]),
    "given-checkpoint": partial(equal, partial(from_a_given_checkpoint, 2), [3, 5, 9]),
    "given-checkpoint-at-an-epoch": partial(equal, partial(from_a_given_checkpoint, 6), [8]),
    "newer-own-checkpoint": newer_checkpoint_of_the_user,
    "changed-argument": partial(
        starts_over, with_changed_rate, "the saved training differs in the argument learning_rate"
    ),
    "failed-load": partial(starts_over, with_changed_buffer, "cannot load its checkpoint"),
    "save-at-every-step": saves_at_every_step,
    "two-ranks": case([2, 7], ranks=2, model=Annealed, gradient_accumulation_steps=2, **EVALUATING),
    "two-ranks-stream": case([3, 8], ranks=2, data=Stream),
    "two-ranks-two-fits": partial(equal, twice_with_one_trainer, [7], 2),
    "recompiled-loop": partial(equal, with_a_recompiled_loop, [3, 8]),
    "head-outside": partial(equal, with_a_head_outside_the_model, [3, 8], 2),
    "unlike-machines": partial(equal, on_unlike_machines, [3, 8]),
    "other-data": partial(starts_over, partial(on_unlike_machines, 0.1), "the saved training differs in the data"),
    "grpo": partial(equal, with_buffered_generations, [3]),
    "old-version": partial(declines, partial(as_version, "4.46.3"), "transformers 4.46.3 is not supported"),
    "own-loop": partial(declines, with_own_loop, "replaces or bypasses _inner_training_loop"),
    "newer-version": attaches_to_a_newer_version,
    "unknown-strategy": partial(declines, with_tensor_parallelism, "tensor parallelism is not supported"),
}

if __name__ == "__main__":
    harness.main(CASES)

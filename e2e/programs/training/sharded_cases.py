"""Stops trainings with FSDP and DeepSpeed, and trainings that resume with another number of ranks."""

import importlib
import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import harness
import sharding

deepspeed = sharding.import_deepspeed()
torch = importlib.import_module("torch")
accelerate = importlib.import_module("accelerate")
fsdp = importlib.import_module("torch.distributed.fsdp")
pl = importlib.import_module("lightning.pytorch")
trainer_cases = importlib.import_module("trainer_cases")
parts = importlib.import_module("trainer_parts")

CPU = torch.device("cpu")
SAMPLES = 48


def make_model(dropout: float = 0.2) -> Any:
    torch.manual_seed(1)
    model = parts.Regression()
    model.dropout.p = dropout
    return model


def probe(model: Any) -> float:
    """Returns a loss that depends on all the weights, however they are sharded."""
    samples = torch.utils.data.default_collate(parts.make_samples(8))
    model.eval()
    with torch.no_grad():
        return float(model(**samples)["loss"])


def use_fsdp1_on_cpus() -> None:
    wrap = fsdp.FullyShardedDataParallel.__init__
    fsdp.FullyShardedDataParallel.__init__ = lambda *values, **options: wrap(*values, **{**options, "device_id": CPU})


def with_trainer(arguments: Callable[[], dict[str, Any]], *, lora: bool = False, **changes: Any) -> None:
    use_fsdp1_on_cpus()
    adapter = trainer_cases.peft.LoraConfig(r=2, target_modules=["hidden"])
    model = (lambda: trainer_cases.peft.get_peft_model(make_model(), adapter)) if lora else make_model
    settings = {"eval_strategy": "steps", "eval_steps": 3, "max_steps": 10, **arguments(), **changes}
    trainer = trainer_cases.make_trainer(model, **settings)
    trainer.train()
    harness.result(probe(trainer.model_wrapped))


def in_a_loop(prepare: Callable[[Any], tuple[Any, Any, Sequence[Any]]], accumulate: int = 1) -> None:
    """`prepare` returns the model to call, a function that learns from a loss, and the objects to save."""
    import gpunion

    torch.distributed.init_process_group("gloo")
    model, learn, objects = prepare(make_model())
    data = parts.make_samples(20)
    loader = torch.utils.data.DataLoader(data, 2, sampler=torch.utils.data.DistributedSampler(data))
    run = gpunion.resume(*objects)
    for _ in run.range(3):
        probe(model)
        model.train()
        for batch in run.batches(loader, accumulate):
            loss = model(**batch)["loss"]
            learn(loss)
            harness.step(loss.item())
    harness.result(probe(model))


def stepping(model: Any, optimizer: Any, backward: Any = torch.Tensor.backward) -> tuple[Any, Any, Sequence[Any]]:
    def learn(loss: Any) -> None:
        backward(loss)
        optimizer.step()
        optimizer.zero_grad()

    return model, learn, [model, optimizer]


def engine(stage: int, named: str, model: Any, **settings: Any) -> tuple[Any, Any, Sequence[Any]]:
    model.hidden.bias.requires_grad_(False)
    inner = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr=0.01)
    config = {**sharding.zero_settings(stage), **settings}
    plan = torch.optim.lr_scheduler.StepLR(inner, 2, 0.9)
    wrapper, optimizer, _, _ = deepspeed.initialize(model=model, optimizer=inner, lr_scheduler=plan, config=config)
    objects = {"engine": [wrapper], "both": [wrapper, optimizer], "inner": [model, inner]}[named]
    return wrapper, lambda loss: (wrapper.backward(loss), wrapper.step()), objects


def fsdp1(model: Any, **options: Any) -> tuple[Any, Any, Sequence[Any]]:
    model.hidden = fsdp.FullyShardedDataParallel(model.hidden, device_id=CPU, **options)
    model = fsdp.FullyShardedDataParallel(model, device_id=CPU, **options)
    return stepping(model, torch.optim.AdamW(model.parameters(), lr=0.01))


def redundancy_optimizer(model: Any) -> tuple[Any, Any, Sequence[Any]]:
    kind = importlib.import_module("torch.distributed.optim").ZeroRedundancyOptimizer
    model = torch.nn.parallel.DistributedDataParallel(model)
    return stepping(model, kind(model.parameters(), torch.optim.AdamW, lr=0.01))


def accelerated(kind: str, model: Any) -> tuple[Any, Any, Sequence[Any]]:
    sharding.pretend(kind)
    if kind == "DEEPSPEED":
        plugin = {"deepspeed_plugin": accelerate.DeepSpeedPlugin(sharding.zero_settings(3))}
    else:
        plugin = {"fsdp_plugin": accelerate.FullyShardedDataParallelPlugin(fsdp_version=2)}
    accelerator = accelerate.Accelerator(**plugin)
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), lr=0.01))
    return stepping(model, optimizer, accelerator.backward)


class Module(pl.LightningModule):  # type: ignore[name-defined,misc]
    def __init__(self, dropout: float) -> None:
        super().__init__()
        self.net = make_model(dropout)

    def configure_model(self) -> None:
        if self.device_mesh is not None:
            for part in (self.net.hidden, self.net):
                fsdp.fully_shard(part, mesh=self.device_mesh["data_parallel"])

    def training_step(self, batch: Any) -> Any:
        return self.net(**batch)["loss"]

    def validation_step(self, batch: Any) -> None:
        self.log("loss", self.net(**batch)["loss"], batch_size=1)

    def on_train_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
        if (batch_idx + 1) % self.trainer.accumulate_grad_batches == 0:
            harness.step(outputs["loss"].item() if self.net.dropout.p else probe(self.net))

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.AdamW(self.trainer.model.parameters(), lr=0.01)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.7)]


def with_lightning(strategy: Callable[[int], Any], dropout: float = 0.2) -> None:
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    pl.seed_everything(1)
    quiet = dict.fromkeys(("logger", "enable_progress_bar", "enable_checkpointing", "enable_model_summary"), False)
    settings = {"devices": ranks, "strategy": strategy(ranks), "max_epochs": 4, "accumulate_grad_batches": 2}
    trainer = pl.Trainer(accelerator=pl.accelerators.CPUAccelerator(), **settings, **quiet)
    loader = partial(torch.utils.data.DataLoader, batch_size=4)
    trainer.fit(Module(dropout), loader(parts.make_samples(SAMPLES), shuffle=True), loader(parts.make_samples(8)))
    harness.result(trainer.callback_metrics)


def lightning_fsdp2(ranks: int) -> Any:
    return pl.strategies.ModelParallelStrategy(data_parallel_size=ranks, tensor_parallel_size=1)


def lightning_fsdp1(_: int) -> Any:
    """This and the next function lift Lightning's demand for a GPU."""
    use_fsdp1_on_cpus()
    pl.trainer.connectors.accelerator_connector.CUDAAccelerator = pl.accelerators.CPUAccelerator
    return pl.strategies.FSDPStrategy()


def lightning_zero(stage: int, _: int) -> Any:
    pl.strategies.deepspeed.CUDAAccelerator = pl.accelerators.CPUAccelerator
    pl.strategies.deepspeed._validate_device_index_selection = lambda _: None
    initialize = deepspeed.initialize
    vars(deepspeed)["initialize"] = lambda args, **options: initialize(**options)
    return pl.strategies.DeepSpeedStrategy(config=sharding.zero_settings(stage), process_group_backend="gloo")


def probing_trainer(arguments: Callable[[], dict[str, Any]]) -> None:
    class Probing(parts.TrainerCallback):  # type: ignore[name-defined,misc]
        def on_step_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
            assert state.is_world_process_zero == (args.process_index == 0)
            harness.step(probe(objects["model"]))

    settings = parts.make_arguments(**{"num_train_epochs": 4, "gradient_accumulation_steps": 2, **arguments()})
    trainer_cases.Trainer(make_model(0), settings, None, parts.make_samples(SAMPLES), callbacks=[Probing()]).train()
    harness.result()


def dividing_the_batch() -> dict[str, Any]:
    return {"per_device_train_batch_size": 8 // int(os.environ.get("WORLD_SIZE", "1"))}


def resized(program: harness.Program, sizes: Sequence[int] = (2, 1, 1, 2), *, has_launcher: bool = True) -> None:
    """Gives each attempt the next number of ranks, and compares the losses with those of an undisturbed run."""
    expected, _ = harness.undisturbed(program, ranks=sizes[0])
    with harness.new_job(requests=dict.fromkeys((1, 4, 8), "leave"), has_launcher=has_launcher) as job:
        for job.ranks in sizes:
            job.attempt(program)
            job.expect(all(each["rank_counts"] == [1, 2, 4] for each in job.reports()), f"it reports {job.reports()}")
        errors = [abs(float(one) - float(other)) for one, other in zip(job.steps(), expected)]
        job.expect(len(job.steps()) == len(expected) and max(errors) < 1e-4, f"{job.steps()} instead of {expected}")
        job.expect("the random numbers differ from here on" in job.output(), "nothing names the change")


def keeps_its_ranks(program: harness.Program) -> None:
    with harness.new_job(ranks=2, requests={2: "leave"}) as job:
        job.attempt(program)
        job.expect([each["rank_counts"] for each in job.reports()] == [[2], [2]], f"it reports {job.reports()}")


def case(program: Any, *arguments: Any, stops: Sequence[int] = (2, 6), **options: Any) -> harness.Program:
    return partial(trainer_cases.equal, partial(program, *arguments, **options), stops, 2)


ZERO_3 = partial(sharding.zero_arguments, 3)
CASES: dict[str, harness.Program] = {
    "trainer-fsdp2": case(with_trainer, sharding.fsdp_arguments, stops=(2, 6, 10)),
    "trainer-fsdp2-lora": case(with_trainer, sharding.fsdp_arguments, lora=True),
    "trainer-fsdp1": case(with_trainer, partial(sharding.fsdp_arguments, 1)),
    "trainer-zero2": case(with_trainer, partial(sharding.zero_arguments, 2), gradient_accumulation_steps=2),
    "trainer-zero3": case(with_trainer, ZERO_3, stops=(2, 6, 10)),
    "trainer-zero3-lora": case(with_trainer, ZERO_3, lora=True),
    "loop-zero0": case(in_a_loop, partial(engine, 0, "engine")),
    "loop-zero1": case(in_a_loop, partial(engine, 1, "inner")),
    "loop-zero2": case(in_a_loop, partial(engine, 2, "both")),
    "loop-zero3": case(in_a_loop, partial(engine, 3, "engine")),
    "loop-zero2-accumulating": case(in_a_loop, partial(engine, 2, "engine", gradient_accumulation_steps=2)),
    "loop-fsdp1": case(in_a_loop, fsdp1),
    "loop-fsdp1-original-parameters": case(in_a_loop, partial(fsdp1, use_orig_params=True)),
    "loop-redundancy-optimizer": case(in_a_loop, redundancy_optimizer),
    "accelerate-fsdp2": case(in_a_loop, partial(accelerated, "MULTI_GPU")),
    "accelerate-zero3": case(in_a_loop, partial(accelerated, "DEEPSPEED")),
    "lightning-fsdp2": case(with_lightning, lightning_fsdp2, stops=(2, 6, 12)),
    "lightning-fsdp1": case(with_lightning, lightning_fsdp1),
    "lightning-zero2": case(with_lightning, partial(lightning_zero, 2)),
    "lightning-zero3": case(with_lightning, partial(lightning_zero, 3)),
    "resized-trainer": partial(resized, partial(probing_trainer, dict), has_launcher=False),
    "resized-trainer-own-batch": partial(resized, partial(probing_trainer, dividing_the_batch)),
    "resized-trainer-fsdp2": partial(resized, partial(probing_trainer, sharding.fsdp_arguments), (2, 1, 4, 2)),
    "resized-lightning": partial(resized, partial(with_lightning, lambda _: "auto", 0), has_launcher=False),
    "resized-lightning-fsdp2": partial(resized, partial(with_lightning, lightning_fsdp2, 0)),
    "zero-keeps-its-ranks": partial(keeps_its_ranks, partial(with_trainer, ZERO_3)),
}

if __name__ == "__main__":
    harness.main(CASES)

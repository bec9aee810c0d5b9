"""What the attachment to Trainer decides without transformers. `e2e/programs/training` has the real trainings."""

from types import SimpleNamespace

import pytest

from gpunion import _trainer, _trainer_loop


def attached_trainer(version, without=(), distributed_type="NO", **attributes):
    def loop(self, batch_size=None, args=None, resume_from_checkpoint=None, trial=None):
        self.callback_handler.on_train_begin()
        return resume_from_checkpoint

    def train(self, trial=None):
        return self._inner_training_loop(8, None, "own", trial)

    methods = {name: loop for name in _trainer._NEEDED_NAMES if name not in without}
    accelerator = SimpleNamespace(distributed_type=SimpleNamespace(name=distributed_type))
    handler_class = type("CallbackHandler", (), {"on_train_begin": lambda self: None})
    attributes["callback_handler"] = handler_class()
    trainer_class = type("Trainer", (), {**methods, "train": train, "accelerator": accelerator, **attributes})
    _trainer.attach(SimpleNamespace(Trainer=trainer_class, CallbackHandler=handler_class, __version__=version))
    return trainer_class()


@pytest.mark.parametrize(
    ("settings", "trial", "reason"),
    [
        ({"version": "4.46.3"}, None, "transformers 4.46.3 is not supported"),
        ({"version": "6.0.0"}, None, "transformers 6.0.0 is not supported"),
        ({"version": "5.99.0", "without": ["get_batch_samples"]}, None, "lacks get_batch_samples"),
        ({"version": "5.27.1", "is_tp_enabled": True}, None, "tensor parallelism is not supported"),
        ({"version": "5.27.1", "is_fsdp_xla_enabled": True}, None, "FSDP on XLA is not supported"),
        ({"version": "5.27.1", "distributed_type": "XLA"}, None, "XLA is not supported"),
        ({"version": "4.57.6"}, "a trial", "hyperparameter_search is not supported"),
    ],
)
def test_a_declined_training_runs_unchanged(node, capsys, settings, trial, reason):
    assert node.attempt(attached_trainer(**settings).train, trial) == "own"
    assert node.report()["state"] == "declined"
    assert reason in node.report()["reason"]
    (line,) = capsys.readouterr().err.splitlines()
    assert reason in line


@pytest.mark.parametrize(("calls_super", "reason"), [(False, "replaces or bypasses"), (True, "XLA is not supported")])
def test_a_subclass_is_declined_for_its_loop_only_if_it_does_not_call_the_original(node, capsys, calls_super, reason):
    class Subclass(type(attached_trainer("5.27.1", is_fsdp_xla_enabled=True))):
        def _inner_training_loop(self, *arguments):
            if calls_super:
                return super()._inner_training_loop(*arguments)
            return self.callback_handler.on_train_begin()

    node.attempt(Subclass().train)
    assert node.report()["state"] == "declined"
    (line,) = capsys.readouterr().err.splitlines()
    assert reason in line


def test_only_a_checkpoint_outside_the_output_folder_tells_fits_apart():
    assert _trainer._foreign_checkpoint("./output/checkpoint-3", "output/") is None
    assert _trainer._foreign_checkpoint("earlier/checkpoint-3", "output") == "earlier/checkpoint-3"


def test_the_speeds_count_the_time_of_earlier_attempts():
    metrics = {"train_runtime": 10.0, "train_steps_per_second": 8.0, "train_loss": 0.5}
    _trainer_loop._add_runtime(metrics, 30.0)
    assert metrics == {"train_runtime": 40.0, "train_steps_per_second": 2.0, "train_loss": 0.5}

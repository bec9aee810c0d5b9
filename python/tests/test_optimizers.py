"""What a resume does to an optimiser, a scheduler and CUDA's generators, with a double of PyTorch."""

import collections
import copy
import sys
from types import SimpleNamespace

import pytest

from gpunion import _files, _generators, _weights


class Tensor:
    shape = ()
    layout = "strided"
    is_quantized = is_meta = False

    def __init__(self, value, dtype="float32", device="cuda"):
        self.value, self.dtype, self.device = value, dtype, device

    def to(self, like=None, dtype=None, device=None):
        if isinstance(like, Tensor):
            dtype, device = like.dtype, like.device
        elif like is not None:
            device = like
        wanted = dtype or self.dtype, device or self.device
        return self if wanted == (self.dtype, self.device) else Tensor(self.value, *wanted)

    def cpu(self):
        return self.to("cpu")

    def detach(self):
        return self

    def copy_(self, other):
        self.value = other.value

    def equal(self, other):
        return self.value == other.value


class Optimizer:
    """Loads as PyTorch's do, and copies the whole state first, as those of bitsandbytes do."""

    def __init__(self, state=None, dtype="float32", **settings):
        self.weight = Tensor(0, dtype)
        self.param_groups = [{"params": [self.weight], **settings}]
        self.state = {self.weight: state} if state else {}

    def state_dict(self):
        group = {**self.param_groups[0], "params": [0]}
        return {"state": dict(enumerate(self.state.values())), "param_groups": [group]}

    def load_state_dict(self, saved):
        assert saved.keys() == {"state", "param_groups"}
        saved = copy.deepcopy(saved)
        (group,) = saved["param_groups"]

        def cast(key, value):
            if isinstance(value, dict):
                return {name: cast(name, item) for name, item in value.items()}
            if key == "step":
                return value.to(device=self.weight.device) if group.get("fused") else value
            return value.to(dtype=self.weight.dtype, device=self.weight.device)

        self.state = {self.weight: cast(None, saved["state"][0])} if saved["state"] else {}
        self.param_groups = [{**group, "params": [self.weight]}]


@pytest.fixture(autouse=True)
def torch(monkeypatch):
    module = SimpleNamespace(Tensor=Tensor, strided="strided", empty=lambda _, device: Tensor(0, device=device))
    module.nn = SimpleNamespace(Module=(), Parameter=Tensor)
    module.optim = SimpleNamespace(Optimizer=Optimizer)
    monkeypatch.setitem(sys.modules, "torch", module)
    monkeypatch.setattr(_files, "unmapped", copy.deepcopy)
    return module


def resumed(optimizer, earlier):
    _weights.restore_optimizer(optimizer, _weights.capture_optimizer(earlier))
    return optimizer.state.get(optimizer.weight)


def test_the_tensors_that_an_optimizer_has_are_filled():
    mean, packed, rate, beta = held = [Tensor(0) for _ in range(4)]
    optimizer = Optimizer({"mean": mean, "nested": {"packed": packed}}, lr=rate, betas=(beta, 0.5))
    (group,) = optimizer.param_groups
    earlier = Optimizer({"mean": Tensor(1), "nested": {"packed": Tensor(2)}}, lr=Tensor(3), betas=(Tensor(4), 0.6))
    assert resumed(optimizer, earlier) == {"mean": mean, "nested": {"packed": packed}}
    assert optimizer.param_groups[0] is group and (group["lr"], group["betas"]) == (rate, (beta, 0.6))
    assert [each.value for each in held] == [1, 2, 3, 4]
    assert all(vars(each).keys() == {"value", "dtype", "device"} for each in held)


@pytest.mark.parametrize(("first_rate", "is_shared"), [(1, True), (2, False)])
def test_a_tensor_at_two_places_takes_one_value(first_rate, is_shared):
    rate = Tensor(0)
    optimizer = Optimizer(lr=rate, initial_lr=rate)
    resumed(optimizer, Optimizer(lr=Tensor(1), initial_lr=Tensor(first_rate)))
    (group,) = optimizer.param_groups
    assert (rate.value, group["initial_lr"].value) == (1, first_rate)
    assert group["lr"] is rate and (group["initial_lr"] is rate) == is_shared


@pytest.mark.parametrize(
    ("saved_weight", "saved_state", "weight", "state"),
    [
        ("bfloat16", "float32", "bfloat16", "float32"),
        ("bfloat16", "float32", "float16", "float32"),
        ("float32", "float32", "bfloat16", "bfloat16"),
    ],
)
def test_a_state_keeps_its_type_unless_that_was_the_former_one_of_its_weight(saved_weight, saved_state, weight, state):
    mean = resumed(Optimizer(dtype=weight), Optimizer({"mean": Tensor(1, saved_state, "cpu")}, saved_weight))["mean"]
    assert (mean.value, mean.dtype, mean.device) == (1, state, "cuda")


def test_a_save_without_the_types_of_the_weights_loads():
    optimizer = Optimizer(dtype="bfloat16")
    _weights.restore_optimizer(optimizer, Optimizer({"mean": Tensor(1)}).state_dict())
    mean = optimizer.state[optimizer.weight]["mean"]
    assert (mean.value, mean.dtype) == (1, "bfloat16")


@pytest.mark.parametrize(("fused", "saved_device", "device"), [(True, "cpu", "cuda"), (False, "cuda", "cpu")])
def test_an_attempt_keeps_its_kernel(fused, saved_device, device):
    optimizer = Optimizer(fused=fused, foreach=not fused, lr=1)
    earlier = Optimizer({"step": Tensor(7, device=saved_device)}, fused=not fused, foreach=fused, lr=2)
    step = resumed(optimizer, earlier)["step"]
    assert (step.value, step.device) == (7, device)
    assert optimizer.param_groups == [{"params": [optimizer.weight], "fused": fused, "foreach": not fused, "lr": 2}]


def test_settings_alone_are_restored_in_the_same_way():
    rate = Tensor(0)
    groups = [{"params": [1], "lr": rate, "fused": True, "added": 1}]
    _weights.restore_settings(groups, [{"params": [2], "lr": Tensor(3), "fused": False}])
    assert groups == [{"params": [1], "lr": rate, "fused": True}] and rate.value == 3


def test_a_scheduler_fills_its_own_tensors_and_not_those_of_its_optimizer():
    rate, own = Tensor(1), Tensor(0)
    state = {"base": [rate], "own": own, "milestones": collections.Counter([3])}
    scheduler = SimpleNamespace(optimizer=Optimizer(lr=rate), state_dict=state.copy, load_state_dict=state.update)
    _weights.restore_scheduler(scheduler, {**state, "base": [Tensor(2)], "own": Tensor(3)})
    assert (rate.value, state["base"][0].value, own.value) == (1, 2, 3)
    assert state["own"] is own and state["milestones"] == {3: 1}


def test_only_a_cuda_generator_that_differs_is_set(torch):
    present, changed = [Tensor(1), Tensor(2)], []
    torch.get_rng_state = torch.set_rng_state = lambda *_: None
    torch.cuda = SimpleNamespace(
        is_initialized=lambda: True,
        is_available=lambda: True,
        device_count=lambda: 2,
        current_device=lambda: 0,
        get_rng_state=present.__getitem__,
        get_rng_state_all=lambda: copy.deepcopy(present),
        set_rng_state=lambda state, device: changed.append((device, state.value)),
    )
    with _generators.preserved():
        pass
    assert changed == []
    with _generators.preserved():
        present[1].value = 3
    assert changed == [(1, 2)]

"""The pure parts: versions, steady descriptions, digests and public numbers."""

import random
import sys
import time
from types import SimpleNamespace

import pytest

from gpunion import _digest, _generators, _gpus, _inputs, _program, _ranks, _stamps, _versions
from gpunion._numbers import Numbers

START = time.mktime((2030, 5, 17, 12, 0, 0, 0, 0, -1))
NOW = START + 3 * 86400


@pytest.mark.parametrize(
    ("version", "missing", "attach", "remark"),
    [
        ("4.57.1", [], True, ""),
        ("5.0.0.dev0", [], True, ""),
        ("5.9.0", [], True, "is untested"),
        ("5.28.0", [], True, "is untested"),
        ("5.28.0", ["_save"], False, "lacks _save"),
        ("4.46.0", [], False, "is not supported"),
        ("6.0.0", [], False, "is not supported"),
        ("unknown", [], False, "is not supported"),
    ],
)
def test_versions(version, missing, attach, remark):
    verdict = _versions.judge("library", version, ["4.57", "5.0", "5.27"], missing)
    assert verdict.attach == attach
    assert verdict.remark == (remark and f"library {version} {remark} (tested: 4.57, 5.0, 5.27)")


@pytest.mark.parametrize(
    ("text", "steady"),
    [
        ("runs/20300518-093000/log", "runs/TIME/log"),
        ("2030-05-17T12:00:05", "TIME"),
        (f"run-{START + 5:.0f}", "run-TIME"),
        (f"{START + 5:.6f}", "TIME"),
        ("/tmp/tmp.a1B2c3D4e5/x", "/tmp/TEMPORARY/x"),
        ("tcp://n1:2345", "ADDRESS"),
        ("data/2029-01-01.csv", None),
        ("--samples=1000000000", None),
        ("20309999", None),
    ],
)
def test_only_the_jobs_own_stamps_and_names_are_removed(text, steady):
    assert _stamps.steady_text(text, START, NOW) == (steady or text)


def test_options_lose_only_values_that_say_where():
    arguments = "t.py --master_addr n1 --local-rank=1 --lora-rank 8 --gpu --lr 1 --port=2 data --report 3"
    steady = "t.py --master_addr --local-rank --lora-rank 8 --gpu --lr 1 --port data --report 3"
    assert _inputs.steady_arguments(arguments.split()) == steady.split()


def test_variables_of_the_machine_are_left_out():
    environment = {"LR": "1", "LORA_RANK": "8", "RANK": "0", "NCCL_DEBUG": "1", "head_node_ip": "x", "SERVER": "n1:80"}
    assert _inputs.steady_variables(environment, ["n1"]) == {"LR": "1", "LORA_RANK": "8"}


def test_a_file_of_settings_on_the_command_line_counts(node, monkeypatch):
    monkeypatch.setattr(_program, "command", lambda: ["train.py", "--config=settings.yaml"])
    descriptions = []
    for text in ("lr: 1", "lr: 1", "lr: 2"):
        (node.folder / "settings.yaml").write_text(text)
        descriptions.append(node.attempt(_program.describe))
    assert descriptions[0] == descriptions[1] != descriptions[2]


def test_files_that_the_program_writes_are_no_settings():
    arguments = "t.py a.toml --log-file b.json --config c.yaml --out=d.json e.yml -o f.json --layout g.json h.txt"
    assert _inputs.settings_files(arguments.split()) == ["a.toml", "c.yaml", "e.yml", "g.json"]


def test_samples_tell_data_apart_without_touching_it(node):
    class Augmented:
        def __init__(self, offset):
            self.offset = offset
            self.own = random.Random()
            self.reads = 0

        def __len__(self):
            return 100

        def __getitem__(self, index):
            self.reads += 1
            return index + self.offset + random.random(), self.own.random()

    sets = [Augmented(0), Augmented(0), Augmented(1)]
    first, same, other = node.attempt(lambda: [_digest.data(each) for each in sets])
    assert first == same != other
    assert sets[0].reads == 0


@pytest.mark.parametrize(
    ("ranks", "used", "current", "saved", "chosen"),
    [
        (2, [0, 9], 0, 1, 1),  # The program names its device.
        (2, [1, 9], 1, 0, 1),  # Another rank wrote the file.
        (2, [9], 0, 3, 0),
        (2, [0, 0], 1, 0, 1),
        (1, [9, 5], 0, 1, 1),  # The model is spread over both GPUs.
        (1, [0, 9], 0, 0, 1),
        (1, [], 0, 0, None),
    ],
)
def test_a_tensor_returns_to_a_gpu_that_the_process_uses(monkeypatch, ranks, used, current, saved, chosen):
    cuda = SimpleNamespace(
        is_available=lambda: bool(used),
        device_count=used.__len__,
        memory_allocated=used.__getitem__,
        current_device=lambda: current,
    )
    monkeypatch.setitem(sys.modules, "torch", SimpleNamespace(cuda=cuda))
    monkeypatch.setattr(_ranks, "world", lambda: (0, ranks))
    assert _gpus.index_for(saved) == chosen


@pytest.mark.parametrize(
    ("kernels", "device", "earlier", "capabilities"),
    [
        ("sm_50 sm_80 sm_90", (8, 9), {}, [80, 99]),
        ("sm_50 sm_80 sm_90", (7, 0), {}, [70, 99]),
        ("sm_50 sm_80 sm_90", (9, 0), {"capabilities": [70, 99]}, [70, 99]),
        ("sm_90a sm_120 compute_120", (12, 0), {}, [90, 9999]),
    ],
)
def test_a_save_names_the_gpus_that_its_pytorch_can_use(monkeypatch, kernels, device, earlier, capabilities):
    cuda = SimpleNamespace(get_device_capability=lambda: device, get_arch_list=kernels.split)
    monkeypatch.setitem(sys.modules, "torch", SimpleNamespace(cuda=cuda, version=SimpleNamespace(cuda="12.6")))
    monkeypatch.setattr(_gpus, "is_in_use", lambda: True)
    assert _gpus.needs(earlier) == {"cuda_major": 12, "capabilities": capabilities}


@pytest.mark.parametrize(("shift", "label", "is_alike"), [(1e-3, 0, True), (0.1, 0, False), (0, 1, False)])
def test_computed_data_is_compared_with_a_tolerance(node, shift, label, is_alike):
    def fingerprint(shift, label):
        return _digest.fingerprint(_digest.data([([index / 10 + shift, -1.0], label) for index in range(20)]))

    assert node.attempt(lambda: fingerprint(0, 0).matches(fingerprint(shift, label))) == is_alike


def test_only_public_numbers_that_changed_are_carried():
    class Model:
        def __init__(self, workers):
            self.beta = 0.0
            self.losses = []
            self.workers = workers
            self.name = "first"
            self._private = 0

    old = Model(workers=2)
    watched = Numbers(old)
    vars(old).update(beta=0.5, best=3, name="second", _private=1)
    old.losses.append(1.5)
    new = Model(workers=8)
    alias = new.losses
    numbers = Numbers(new)
    numbers.restore(watched.changed())
    assert vars(new) == {"beta": 0.5, "losses": [1.5], "workers": 8, "name": "first", "_private": 0, "best": 3}
    assert new.losses is alias
    assert numbers.changed() == watched.changed()
    numbers.reset()
    assert vars(new) == vars(Model(workers=8))


def test_numpys_generator_is_read_again_only_if_it_may_have_changed():
    module = pytest.importorskip("numpy.random")
    module.seed(1)
    reader = _generators.NumpyReader()
    assert reader.read(module) is reader.read(module)
    for draw in [module.rand, module.randn, module.randn, lambda: module.rand(312), lambda: module.seed(2)]:
        draw()
        read, real = reader.read(module), module.get_state()
        assert (read[1].tolist(), *read[2:]) == (real[1].tolist(), *real[2:])

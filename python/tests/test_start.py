"""What happens when Python starts in a job."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
DRAW = "import random; print(random.random())"


@pytest.fixture
def python(node):
    provided = node.folder / "provided"
    provided.mkdir()
    (provided / "sitecustomize.py").symlink_to(ROOT / "site/sitecustomize.py")
    (provided / "gpunion").symlink_to(ROOT / "gpunion")
    (node.folder / "own").mkdir()

    def run(*arguments):
        environment = {"PYTHONPATH": f"{provided}:{node.folder / 'own'}", **node.variables()}
        done = subprocess.run([sys.executable, "-B", *arguments], env=environment, capture_output=True, check=True)
        return (done.stdout + done.stderr).decode()

    return run


def test_the_hidden_sitecustomize_runs_and_little_is_imported(node, python):
    (node.folder / "own/sitecustomize.py").write_text("MARK = 'own'")
    code = "import sys, sitecustomize; print(sitecustomize.MARK, sys.path[1][-8:], *sorted(sys.modules))"
    mark, first_path, *modules = python("-c", code).split()
    assert (mark, first_path) == ("own", "provided")
    node.environment = {"PYTHONPATH": str(node.folder / "own")}
    assert set(modules) - set(python("-c", code).split()) == {"gpunion", "gpunion._hooks"}
    assert not node.state.exists()


def test_seeds_differ_between_runs_ranks_and_jobs_and_repeat_in_the_next_attempt(node, python):
    first = [python("-c", DRAW), python("-c", DRAW)]
    node.attempts += 1
    assert [python("-c", DRAW), python("-c", DRAW)] == first
    others = []
    for change in ({"SLURM_PROCID": "1"}, {"GPUN_TRAINING_SEED": "5"}):
        node.environment = change
        others.append(python("-c", DRAW))
    assert len({*first, *others}) == 4


def test_a_seed_outlasts_another_interval_of_evaluation(node, python):
    first = [python("-c", DRAW, "--eval_steps", steps) for steps in ("1", "2")]
    node.attempts += 1
    assert python("-c", DRAW, "--eval_steps", "2") == first[1] != first[0]
    node.attempts += 1
    assert python("-c", DRAW, "--eval_steps=3") == first[0]
    assert python("-c", DRAW, "--eval_steps", "1", "--lr", "1") not in first


def test_a_rank_has_its_seed_whichever_task_runs_it(node, python):
    def launch(ranks, port, first_task=0):
        drawn = {}
        for task, rank in enumerate(ranks, first_task):
            place = {"SLURM_PROCID": task, "SLURM_NODEID": task, "SHARD": task, "MASTER_PORT": port}
            variables = {**place, "RANK": rank, "LOCAL_RANK": 0, "WORLD_SIZE": 2, "LOCAL_WORLD_SIZE": 1}
            node.environment = {name: str(value) for name, value in variables.items()}
            drawn[rank] = python("-c", DRAW, f"--tag={task}")
        return drawn[0], drawn[1]

    first = [*launch([0, 1], 1), *launch([0, 1], 1), *launch([0, 1], 2, first_task=2)]
    node.attempts += 1
    assert [*launch([1, 0], 3), *launch([0, 1], 3), *launch([1, 0], 4, first_task=2)] == first
    assert len(set(first)) == 6


@pytest.mark.parametrize("layouts", [[(2, 1), (1, 1), (1, 2), (2, 2)], [(1, 1), (2, 2), (2, 1)]], ids=str)
def test_a_rank_has_its_seed_with_any_number_of_nodes_and_ranks(node, python, layouts):
    drawn = set()
    for node.attempts, (nodes, per_node) in enumerate(layouts):
        size = nodes * per_node
        for rank in reversed(range(size)):
            task, local_rank = divmod(rank, per_node)
            variables = {"SLURM_PROCID": task, "SLURM_NODEID": task, "SLURM_NNODES": nodes, "NNODES": nodes}
            if size > 1:
                variables.update(RANK=rank, LOCAL_RANK=local_rank, WORLD_SIZE=size, LOCAL_WORLD_SIZE=per_node)
            node.environment = {name: str(value) for name, value in variables.items()}
            unbuffered = ["-u"] if size > 1 else []
            drawn.add((rank, python(*unbuffered, "-c", DRAW, "--num_nodes", str(nodes), f"--num_processes={size}")))
    assert len(drawn) == len({float(number) for _, number in drawn}) == 4


def test_the_programs_own_seed_wins(python):
    assert python("-c", "import random; random.seed(1); print(random.random())") == "0.13436424411240122\n"


@pytest.mark.parametrize("method", ["spawn", "fork"])
def test_children_have_steady_seeds_of_their_own(node, python, method):
    (node.folder / "own/torch.py").write_text("def manual_seed(seed):\n    global SEED\n    SEED = seed\n")
    (node.folder / "spawn.py").write_text(
        "import multiprocessing, os, random, sys\n"
        "def draw(number):\n"
        "    import torch\n"
        "    drawn = random.random() if sys.argv[1] == 'spawn' else 0\n"
        "    os.write(1, f'{number}-{drawn}-{torch.SEED}\\n'.encode())\n"
        "if __name__ == '__main__':\n"
        "    for number in range(2):\n"
        "        multiprocessing.get_context(sys.argv[1]).Process(target=draw, args=[number]).start()\n"
    )
    first = sorted(python("spawn.py", method).split())
    node.attempts += 1
    assert sorted(python("spawn.py", method).split()) == first
    assert len({line[2:] for line in first}) == 2


def test_a_hook_that_fails_leaves_the_import_whole(node, python):
    (node.folder / "own/torch.py").write_text("")
    output = python("-c", "import torch; print(type(torch.__loader__).__name__, type(torch.__spec__.loader).__name__)")
    assert output.startswith("SourceFileLoader SourceFileLoader\ngpunion: cannot attach to torch: AttributeError")


def test_the_pth_file_attaches_an_installed_copy(node, python):
    (node.folder / "own/gpunion").symlink_to(ROOT / "gpunion")
    (node.folder / "own/gpunion.pth").symlink_to(ROOT / "gpunion.pth")
    code = f"import site; site.addsitedir('own'); {DRAW}"
    first = python("-I", "-c", code)
    node.attempts += 1
    assert python("-I", "-c", code) == first


FAKE_TORCH = {
    "__init__.py": "def manual_seed(seed): pass\ndef initial_seed(): return 0\nfrom .optim import optimizer",
    "optim/__init__.py": "",
    "optim/optimizer.py": """
import collections, types
hooks = collections.OrderedDict()
def register_optimizer_step_pre_hook(hook):
    number = len(hooks)
    hooks[number] = hook
    return types.SimpleNamespace(id=number, hooks_dict_ref=lambda: hooks, remove=lambda: hooks.pop(number))
def step():
    for hook in hooks.values():
        hook(None, (), {})
""",
}


@pytest.fixture
def torch(node, python):
    (node.folder / "own/torch/optim").mkdir(parents=True)
    for name, text in FAKE_TORCH.items():
        (node.folder / "own/torch" / name).write_text(text)


def test_with_best_a_program_without_torch_leaves_no_trace(node, python):
    node.environment = {"GPUN_TRAINING_BEST": "1"}
    code = "import random, sys; print(*sorted(name for name in sys.modules if 'gpunion' in name))"
    assert python("-c", code).split() == ["gpunion", "gpunion._hooks"]
    assert not node.state.exists()


@pytest.mark.parametrize("imports", ["import random, torch", "import torch, random"])
def test_with_best_the_import_of_torch_seeds(node, python, torch, imports):
    node.environment = {"GPUN_TRAINING_BEST": "1"}
    first = [python("-c", f"{imports}; {DRAW}") for _ in range(2)]
    node.attempts += 1
    assert python("-c", f"{imports}; {DRAW}") == first[0] != first[1]
    assert python("-c", f"import random; random.seed(1); import torch; {DRAW}") == "0.13436424411240122\n"


@pytest.mark.parametrize(("best", "lines"), [("1", [1, 0, 0]), ("", [0, 0, 0])])
def test_with_best_the_first_fit_of_the_job_says_that_it_is_saved(node, python, best, lines):
    node.environment = {"GPUN_TRAINING_BEST": best}
    counts = []
    for node.attempts, epochs in [(0, 1), (0, 2), (1, 3)]:
        counts.append(python("-c", f"import gpunion; list(gpunion.resume().range({epochs}))").count("from here on"))
    assert counts == lines


def test_an_optimizer_without_a_training_is_named_once_in_an_attempt_and_then_costs_nothing(node, python, torch):
    code = "from torch import optimizer; optimizer.step(); optimizer.step(); print(len(optimizer.hooks))"
    assert python("-c", code).startswith("0\ngpunion: this training is not attached")
    assert python("-c", code) == "0\n"
    node.attempts += 1
    assert python("-c", code).count("not attached") == 1


@pytest.mark.parametrize(
    ("code", "lines"),
    [
        ("import gpunion; warm_up(3); list(gpunion.resume().range(1))", 0),
        ("warm_up(3); import gpunion; list(gpunion.resume().range(1))", 0),
        ("from gpunion import resume; [(warm_up(150), list(resume().range(1))) for _ in range(2)]", 0),
        ("import gpunion; warm_up(201)", 1),
    ],
)
def test_a_warm_up_before_resume_is_not_called_unattached(python, torch, code, lines):
    start = "from torch import optimizer; warm_up = lambda steps: [optimizer.step() for _ in range(steps)]"
    assert python("-c", f"{start}; {code}").count("not attached") == lines


def test_a_later_hook_of_the_program_still_runs(python, torch):
    code = "from torch import optimizer as o; o.register_optimizer_step_pre_hook(print); o.step(); o.step()"
    output = python("-c", code)
    assert (output.count("None"), output.count("gpunion:")) == (2, 1)


def test_a_training_that_has_declined_is_not_called_unattached(python, torch):
    python("-c", "import gpunion; list(gpunion.resume(3).range(1))")
    assert python("-c", "from torch import optimizer; optimizer.step()") == ""


CUDA = """
import contextlib, types
queued = []
_lazy_call = queued.append
device_count = lambda: 1
device = contextlib.nullcontext
get_device_properties = lambda index: types.SimpleNamespace(total_memory=8 << 30)
set_per_process_memory_fraction = print
"""


@pytest.mark.parametrize(
    ("variables", "fraction"),
    [
        ({"SLURM_SHARD_MEM_PER_GPU": "0000:01:00.0=2560M"}, "0.25\n"),
        ({"SLURM_SHARD_MEM_PER_GPU": "0000:01:00.0=2560M", "GPUN_TRAINING_DOOR": ""}, "0.25\n"),
        ({"SLURM_SHARD_MEM_PER_GPU": "0000:01:00.0=9000M"}, "1.0\n"),
        ({"SLURM_SHARD_MEM_PER_GPU": "a=2560M", "PYTORCH_ALLOC_CONF": "per_process_memory_fraction:0.1"}, ""),
        ({}, ""),
    ],
)
def test_pytorch_is_told_its_slice_when_it_begins_to_use_cuda(node, python, variables, fraction):
    (node.folder / "own/torch").mkdir()
    (node.folder / "own/torch/__init__.py").write_text("def manual_seed(seed): pass")
    (node.folder / "own/torch/cuda.py").write_text(CUDA)
    node.environment = variables
    code = "from torch import cuda; print('imported'); [call() for call in cuda.queued]"
    assert python("-c", code).startswith("imported\n" + fraction)

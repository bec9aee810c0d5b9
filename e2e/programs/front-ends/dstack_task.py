"""Has dstack's Slurm back end start an image on two nodes, as its server does, and runs a command in each container.

The server itself would wait for dstack's runner, which is in no package. A script is served in its place.
"""

import functools
import subprocess
import sys
import threading
import time
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from dstack._internal.core.backends.slurm import compute  # type: ignore[import-not-found]
from dstack._internal.core.backends.slurm.models import SlurmConfig  # type: ignore[import-not-found]
from dstack._internal.core.models.resources import ResourcesSpec  # type: ignore[import-not-found]
from dstack._internal.core.models.runs import Requirements  # type: ignore[import-not-found]

PRIVATE_KEY = Path(".ssh/id_ed25519").read_text()
PUBLIC_KEY = Path(".ssh/id_ed25519.pub").read_text().strip()


def start(back_end: Any, image: str) -> Any:
    resources = ResourcesSpec.model_validate({"cpu": 1, "memory": "1GB", "gpu": 0, "disk": None})
    requirements = Requirements(resources=resources)
    offer = next(offer for offer in back_end.get_all_offers_with_availability(False) if offer.instance.name == "lab1")
    run_spec = SimpleNamespace(run_name="trial", configuration=SimpleNamespace(availability_zones=None))
    run = SimpleNamespace(id=1, project_name="main", run_spec=run_spec)
    job = SimpleNamespace(job_spec=SimpleNamespace(registry_auth=None, image_name=image, requirements=requirements))
    return back_end.run_jobs(run, [SimpleNamespace(job=job)] * 2, offer, PUBLIC_KEY, PRIVATE_KEY, None, requirements, [])


def main() -> None:
    handler = functools.partial(SimpleHTTPRequestHandler, directory=str(Path(__file__).parent))
    threading.Thread(target=HTTPServer(("home", 8000), handler).serve_forever, daemon=True).start()
    # dstack discards the job's output, which would explain a failure.
    compute.SLURM_JOB_OUTPUT = "dstack.out"
    cluster = {"name": "campus", "hostname": "home", "user": "nobody", "private_key": {"content": PRIVATE_KEY}}
    back_end = compute.SlurmCompute(SlurmConfig.model_validate({"clusters": [cluster]}))
    group = start(back_end, sys.argv[1])

    with back_end._get_cluster("campus").get_client() as client:
        for node, name in zip(group.job_provisioning_datas, ["lab1", "lab2"], strict=True):
            ssh = ["ssh", "-J", node.ssh_proxy.hostname, "-p", str(node.ssh_port), f"{node.username}@{node.hostname}"]
            while (task := subprocess.run([*ssh, "hostname; cat /mark"], stdout=subprocess.PIPE, check=False)).returncode:
                assert client.get_job_state(group.compute_group_id) == "RUNNING"
                time.sleep(3)
            assert task.stdout.decode().split() == [name, "in-the-image"], task
        back_end.terminate_compute_group(SimpleNamespace(provisioning_data=group))
        assert client.get_job_state("99999") is None


main()

"""Usage: python -m gpunion SCRIPT [ARGUMENT...]

Runs a PyTorch script as `python SCRIPT` does. In a job with --checkpoint=best, the script's own loop over the epochs is
saved between two epochs, and goes on there when the job starts again.

With several ranks: torchrun --nproc-per-node=2 -m gpunion SCRIPT
"""

import os
import sys

from ._script import run

del sys.argv[0]
# The launchers of torch.distributed.launch and DeepSpeed put this before the script.
if len(sys.argv) > 1 and sys.argv[0].startswith(("--local_rank=", "--local-rank=")):
    sys.argv[:2] = sys.argv[1::-1]
if not sys.argv or sys.argv[0].startswith("-"):
    print(__doc__)
    sys.exit(0 if sys.argv in (["-h"], ["--help"]) else 2)
if not os.path.isfile(sys.argv[0]):
    sys.exit(f"gpunion: cannot run {sys.argv[0]}: there is no such file")
run(sys.argv[0])

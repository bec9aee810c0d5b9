//! The keys of `[[preset]]` in `gpunion.toml`.

use super::keys::Key;

pub(super) const PRESET: &[Key] = &[
    ("name", "text", "none: it is required", "The name by which users choose it."),
    ("app", "jupyter or vscode", "jupyter", "The server that the browser opens."),
    ("image", "text", "none: it is required", "An image that has this server."),
    ("gpus", "number", "0", "The session's GPUs."),
    ("gpu_kind", "text", "any", "The kind of these GPUs, such as a100."),
    ("vram", "size", "none", "GPU memory. Without gpus, the session gets it as shards of a GPU that it shares."),
    ("cpus", "number", "as for other jobs", "The session's CPUs."),
    ("mem", "size", "as for other jobs", "The session's memory."),
    ("time", "time", "as for other jobs", "The session's time limit."),
    ("options", "list", "none", "Further long options of sbatch, each as one word."),
];

//! The names of the recorded logs, and where they are.

use std::path::PathBuf;

/// All recorded logs, the newest last.
pub const FILES: [&str; 48] = [
    "entries_v1",
    "entries_v2",
    "entries_v3",
    "entries_v4",
    "entries_v5",
    "entries_v6",
    "entries_v7",
    "entries_v8",
    "entries_v9",
    "entries_v10",
    "entries_v11",
    "entries_v12",
    "entries_v13",
    "entries_v14",
    "entries_v15",
    "entries_v16",
    "entries_v17",
    "entries_v18",
    "entries_v19",
    "entries_v20",
    "entries_v21",
    "entries_v22",
    "entries_v23",
    "entries_v24",
    "entries_v25",
    "entries_v26",
    "entries_v27",
    "entries_v28",
    "entries_v29",
    "entries_v30",
    "entries_v31",
    "entries_v32",
    "entries_v33",
    "entries_v34",
    "entries_v35",
    "entries_v36",
    "entries_v37",
    "entries_v38",
    "entries_v39",
    "entries_v40",
    "entries_v41",
    "entries_v42",
    "entries_v43",
    "entries_v44",
    "entries_v45",
    "entries_v46",
    "entries_v47",
    "entries_v48",
];

pub fn golden(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name)
}

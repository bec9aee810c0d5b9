//! Runs the rows of `e2e/src/bin/gpun-store-campus`, whose depot is in an S3 service.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use gpun_testkit::shell;
use xtask::context::Context;

use super::install_from_conda_forge;

/// Each row's description, and the program's argument.
type Row = (&'static str, &'static str);

const ROWS: [Row; 3] = [
    ("object store, Garage: 20 jobs move while each controller is lost", "garage"),
    ("object store, SeaweedFS: 20 jobs move while each controller is lost", "seaweedfs"),
    ("object store: four moves at once over links of 50 Mbit/s", "links"),
];

pub(super) fn select(filter: &str) -> Vec<Row> {
    ROWS.into_iter().filter(|(description, _)| description.contains(filter)).collect()
}

pub(super) fn run(context: &Context, gpun: &Path, rows: &[Row]) -> Result<()> {
    let mut result = Ok(());
    for (description, argument) in rows {
        println!("\n==> {description}");
        let mut command = Command::new(context.root.join("e2e/sandbox"));
        command.current_dir(&context.root).arg(gpun.with_file_name("gpun-store-campus")).arg(argument);
        if *argument == "seaweedfs" {
            // The sandbox hides `/var/tmp`.
            let prefix = context.target.join("seaweedfs");
            install_from_conda_forge(&prefix, &["seaweedfs=4.18"])?;
            command.arg(prefix.join("bin/weed"));
        }
        result = result.and(shell::run(&mut command));
    }
    result
}

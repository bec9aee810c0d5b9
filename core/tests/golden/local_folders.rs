//! The fields of version 34 that keep a plain job with its folder.

use gpun_core::{
    Command,
    local_folder::{LocalDisks, LocalFolder, LocalFolderRule},
    node::Inventory,
    settings::Settings,
    spec::JobSpec,
};

use crate::build::{cpus, tasks};

pub(super) fn commands(submit: &dyn Fn(u8, JobSpec) -> Command) -> Vec<Command> {
    let configure = |local_folders| Command::Configure {
        settings: Box::new(Settings { local_folders, ..Settings::default() }),
        partitions: Vec::new(),
    };
    let inventory = Box::new(Inventory { disks: Some(Box::new(LocalDisks::new(1, vec![2, 3]))), ..cpus(4) });
    let local_folder = Some(Box::new(LocalFolder::new(Some("desk".into()), 2)));
    let commands = vec![
        Command::RegisterNode { name: "desk".into(), inventory },
        submit(214, JobSpec { local_folder, ..tasks(1) }),
        configure(LocalFolderRule::Stay),
        configure(LocalFolderRule::Ignore),
    ];
    commands
}

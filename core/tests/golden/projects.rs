//! The commands that came with version 27.

use gpun_core::{
    Command, Digest, JobId,
    command::{Act, PartitionChange},
    depot::{
        DataAccess, DataFolder, DepotEvent, DepotPrimary, EnvironmentKind, PinnedImage, ProgramEnvironment, Workspace,
    },
    node::Inventory,
    partition::Partition,
    settings::Settings,
    spec::JobSpec,
};

use crate::build::{cpus, tasks};

pub(super) fn commands(act: &dyn Fn(Act) -> Command, submit: &dyn Fn(u8, JobSpec) -> Command) -> Vec<Command> {
    let partition = Partition { is_default: false, workspace_every_s: Some(600), ..Partition::all_nodes("projects") };
    let change = Box::new(PartitionChange { workspace_every_s: Some(900), ..PartitionChange::default() });
    let inventory =
        Inventory { has_depot: true, seals: true, runs_projects: true, data_bytes_max: Some(12), ..cpus(2) };
    let primary = DepotPrimary { controller: 2, term: 9, previous_term: 0, cluster: 8 };
    let folder = DataFolder { path: "/env".into(), list: Digest([8; 32]), bytes: 9, access: DataAccess::ReadOnly };
    vec![
        act(Act::Depot(DepotEvent::Keeper(primary))),
        act(Act::Depot(DepotEvent::FolderLost(JobId(1013), folder, "it has changed".into()))),
        act(Act::Depot(DepotEvent::CheckpointOutdated(JobId(1013), Digest([3; 32])))),
        Command::Configure { settings: Box::<Settings>::default(), partitions: vec![partition] },
        act(Act::UpdatePartition { name: "projects".into(), change }),
        Command::RegisterNode { name: "n10".into(), inventory: Box::new(inventory) },
        submit(243, project(EnvironmentKind::Conda)),
        submit(244, project(EnvironmentKind::Venv)),
    ]
}

fn project(kind: EnvironmentKind) -> JobSpec {
    let digest = Digest([1; 32]);
    let image = PinnedImage { digest, bytes: 1, architectures: Vec::new(), is_sent: true, is_there: true, cuda: None };
    let workspace = Workspace {
        porter: "n10".into(),
        list: Some(Digest([2; 32])),
        bytes: 3,
        folders: vec![
            DataFolder { path: "/env".into(), list: Digest([4; 32]), bytes: 5, access: DataAccess::ReadOnly },
            DataFolder { path: "/cache".into(), list: Digest([6; 32]), bytes: 7, access: DataAccess::Scratch },
        ],
        environment: Some(ProgramEnvironment { path: "/env".into(), kind }),
        every_s: Some(60),
        location: None,
    };
    JobSpec {
        partitions: vec!["projects".into()],
        nodes_max: Some(1),
        container_image: Some("/image".into()),
        image: Some(Box::new(image)),
        workspace: Some(Box::new(workspace)),
        ..tasks(1)
    }
}

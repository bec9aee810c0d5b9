//! Establishes which folder a submitted path means, where only the controller can find that out.

use gpun_core::{Refusal, job::Owner, local_folder::LocalFolderRule, node::Liveness, spec::JobSpec};
use gpun_proto::{
    decode, encode,
    pb::{self, as_user::Task, node_answer::Answer, node_ask::Ask},
};

use super::{Error, as_user::QUERY_TIMEOUT, service::Service};

impl Service {
    /// Records the folder of a plain job that came over HTTP, as its owner would by submitting on this machine.
    pub(super) async fn describe_folder(&self, owner: &Owner, spec: &mut JobSpec) {
        if self.view().settings().local_folders == LocalFolderRule::Ignore {
            return;
        }
        let answer = self.user_runner(owner).run(Task::DescribeFolder(spec.work_dir.clone()), QUERY_TIMEOUT).await;
        match answer.and_then(|(output, _)| decode(&output).map_err(Error::internal)) {
            Ok(folder) => spec.local_folder = folder,
            Err(error) => {
                tracing::warn!(user = owner.user, %error, "cannot look at a new job's folder; taking it to be shared")
            }
        }
    }

    /// Refuses a sealed job unless its delivering node finds the submitter's folder and output files under their paths.
    ///
    /// The node looks as the job's sync agent would. If it cannot be asked, as during its restart, it must have
    /// registered the folder's mount.
    pub(super) async fn check_delivery(&self, owner: &Owner, spec: &mut JobSpec) -> Result<(), Error> {
        let Some(workspace) = &spec.workspace else { return Ok(()) };
        // A sealed job takes its folder along, so the log need not say where that is.
        let local_folder = spec.local_folder.take();
        let state = self.view();
        // Admission refuses a node that is unknown or lent. An earlier `gpun` may send no location.
        let node = state.node_named(&workspace.porter).filter(|node| !state.machines().is_lent(&node.name));
        let (Some(node), Some(digest)) = (node, workspace.location) else { return Ok(()) };
        let name = &node.name;
        let folder = &spec.work_dir;
        let paths = spec.delivery_paths(&owner.user);
        let location = Some(pb::DepotLocation { user: owner.user.clone(), paths, digest: digest.0.to_vec() });
        if node.liveness == Liveness::Up {
            let request = pb::ReadOutput { owner: encode(owner), location, ..pb::ReadOutput::default() };
            match self.ask_node(node, Ask::Output(request)).await {
                Ok(Answer::Output(problem)) if problem.bytes.is_empty() => return Ok(()),
                Ok(Answer::Output(problem)) => {
                    let problem = String::from_utf8_lossy(&problem.bytes);
                    return refuse(format!(
                        "{name} could not bring the results to {folder}: {problem:.500}; keep the folder and the \
                         output in your home, and not in a place that only this job or login has, such as its /tmp"
                    ));
                }
                Ok(_) => tracing::warn!(node = name, "unexpected answer about a new job's folder; using its mounts"),
                Err(error) => {
                    tracing::info!(node = name, %error, "cannot ask for a new job's folder; using its mounts")
                }
            }
        }
        match (local_folder, &node.inventory.disks) {
            (Some(local), Some(disks)) if !disks.mounts.contains(&local.mount) => refuse(format!(
                "{name} would bring the results to {folder}, but does not say whether it has that folder: submit the \
                 job again when {name} responds"
            )),
            _ => Ok(()),
        }
    }
}

fn refuse(why: String) -> Result<(), Error> {
    Err(Refusal::Sealing { why }.into())
}

//! Does one task for a user of the dashboard or the REST interface, as that user.
//!
//! The leader starts `gpun` under the name [`gpun_proto::AS_USER_PROGRAM`], and sends it a [`pb::AsUser`]. The process
//! then has only the user's rights, in the file system as in the cluster, so it can do no more than her commands.

mod files;
mod notebook;

use std::{
    fs::{self, File},
    io::{self, BufWriter, Write},
    os::fd::AsFd,
};

use anyhow::{Context, bail, ensure};
use gpun_depot::{
    client::{BUFFER, read_frame},
    sandbox::Sandbox,
};
use gpun_host::folders::{KEY_GROUP, KEY_SHELL};
use gpun_proto::{
    core::job::Owner,
    decode, encode,
    pb::{self, as_user::Task},
    step::frame,
};
use nix::{
    sys::stat::{Mode, umask},
    unistd::{Gid, Uid, setgid, setgroups, setuid},
};

use super::slurm::sbatch;
use crate::{
    cluster,
    job::request::local_folder,
    out::complain,
    people::{self, People},
};

/// Runs the task on standard input, and returns the exit status.
pub(super) fn run() -> u8 {
    read_and_carry_out().unwrap_or_else(|error| {
        complain(&format!("{error:#}"));
        1
    })
}

fn read_and_carry_out() -> anyhow::Result<u8> {
    let request: pb::AsUser = read_frame(&mut io::stdin().lock()).context("cannot read the controller's request")?;
    let owner: Owner = decode(&request.owner).map_err(io::Error::other)?;
    let Some(task) = request.task else { bail!("this version of gpun does not support the controller's request") };
    become_user(&owner, &task).with_context(|| format!("cannot act as {}", owner.user))?;
    umask(Mode::from_bits_truncate(0o022));
    // The standard library's own handle would search a download for line ends.
    let mut out = BufWriter::with_capacity(BUFFER, File::from(io::stdout().as_fd().try_clone_to_owned()?));
    let status = carry_out(task, &mut out)?;
    out.flush()?;
    Ok(status)
}

fn become_user(owner: &Owner, task: &Task) -> anyhow::Result<()> {
    if Uid::effective().as_raw() == owner.uid {
        return Ok(());
    }
    ensure!(Uid::effective().is_root(), "the controller must run as root");
    let uses_keys = match People::default().find(owner.uid) {
        Some(person) => person.shell.ends_with(KEY_SHELL),
        None => people::gid_of(KEY_GROUP).is_some_and(|gid| owner.groups.contains(&gid)),
    };
    // Opening an app takes `ssh` and a shell, and no path of hers.
    let is_confined = uses_keys && !matches!(task, Task::OpenApp(_));
    let sandbox = is_confined.then(|| Sandbox::for_cluster(&cluster::dir())).transpose()?;
    let groups: Vec<Gid> = owner.groups.iter().copied().map(Gid::from_raw).collect();
    // The uid changes last, because the other two calls need root's rights.
    setgroups(&groups)?;
    setgid(Gid::from_raw(owner.gid))?;
    match sandbox {
        Some(sandbox) => sandbox.enter(owner.uid.into(), &owner.user, owner.home.as_ref())?,
        None => setuid(owner.uid.into())?,
    }
    Ok(())
}

fn carry_out(task: Task, out: &mut impl Write) -> anyhow::Result<u8> {
    match task {
        Task::Submit(job) => return submit(job, out),
        Task::List(folder) => out.write_all(&frame(&files::list(&folder)))?,
        Task::Download(download) => files::download(&download, out)?,
        Task::OpenApp(request) => return notebook::open(&request, out),
        Task::ImageProgress(digest) => out.write_all(&frame(&notebook::image_progress(&digest)?))?,
        Task::ListFolders(parent) => out.write_all(&notebook::folder_names(&parent)?)?,
        Task::DescribeFolder(path) => out.write_all(&encode(&local_folder(path.as_ref())))?,
        Task::LocateFolder(path) => {
            ensure!(gpun_depot::location::is_writable(&path), "cannot write to {path}");
            let location = gpun_depot::location::identify(std::slice::from_ref(&path));
            out.write_all(&location.with_context(|| format!("cannot look at {path}"))?.0)?;
        }
    }
    Ok(0)
}

fn submit(job: pb::SealedSubmission, out: &mut impl Write) -> anyhow::Result<u8> {
    let folder = job.folder.clone();
    let is_trial = job.is_session && job.options.last().is_some_and(|option| option == "--test-only");
    let is_new = job.creates_folder && fs::symlink_metadata(&folder).is_err();
    if is_new {
        fs::create_dir_all(&folder).with_context(|| format!("cannot create the folder {folder}"))?;
    }
    std::env::set_current_dir(&folder).with_context(|| format!("cannot open the folder {folder}"))?;
    match sbatch::submit_sealed(job) {
        Ok(id) => {
            write!(out, "{id}")?;
            Ok(0)
        }
        Err(status) => {
            if is_new {
                #[expect(
                    clippy::let_underscore_must_use,
                    reason = "this fails, and so keeps the folder, if anything has been put there meanwhile"
                )]
                let _ = fs::remove_dir(&folder);
            }
            Ok(if is_trial { status } else { status.max(1) })
        }
    }
}

//! A sample launch for tests and benchmarks, which override the fields that matter to them.

use gpund_sys::identity::Identity;

use super::spec::{LaunchSpec, Limits, OpenMode, Root, Stdio};

/// Returns a job of the user alice, without limits or output.
pub fn spec() -> LaunchSpec {
    LaunchSpec {
        job_id: 7,
        depot: "/depot.sock".into(),
        sealed: None,
        attempt: 1,
        node_name: "n1".into(),
        identity: Identity {
            uid: 7001,
            gid: 7001,
            groups: vec![7001, 7100],
            user_name: "alice".into(),
            home: "/home/alice".into(),
        },
        work_dir: "/".into(),
        args: vec![],
        env: vec!["PATH=/usr/bin:/bin".into()],
        stdio: Stdio {
            stdin: "/dev/null".into(),
            stdout: "/dev/null".into(),
            stderr: "/dev/null".into(),
            open_mode: OpenMode::Truncate,
        },
        umask: 0o022,
        rlimits: vec![],
        limits: Limits::default(),
        root: Root::Host { writable: vec![] },
        mounts: vec![],
        cgroup_parent: "/n1".into(),
        runc: "/usr/sbin/runc".into(),
        direct_start: false,
        last_pid: None,
        runc_root: "/node/runc".into(),
        share: "/node/share".into(),
        init: "/node/gpun-init".into(),
        hold: false,
        kill_wait_s: 0,
        part: None,
        hooks: Default::default(),
        folders: Default::default(),
        hosts: Vec::new(),
        job_nodes: Vec::new(),
        means: Default::default(),
        resume: None,
        resume_before: None,
        resume_at: None,
        moves: Default::default(),
        is_of_lab: false,
        gpus: None,
        training: None,
    }
}

//! Decides whose fault it is that the OCI runtime could not start a container.
//!
//! A fault in the request would recur on every node, so the job ends. After a fault of the node, the job tries another.

use std::path::Path;

use gpun_node::phase::ExitKind;

use super::pin;
use crate::launch::spec::{LaunchSpec, Root};

/// Errors that are the node's fault, whatever the request was.
const NODE_SHORTAGES: [&str; 4] =
    ["no space left on device", "cannot allocate memory", "input/output error", "too many open files"];

/// Errors about limits and ids that the request names. All other limits come from the node.
const REFUSED_REQUESTS: [&str; 3] = ["unable to set memory limit", "memory limit too low", "unable to setup user"];

/// Errors that mean that an image has something else where the container needs a folder or a file.
const IMAGE_CONFLICTS: [&str; 6] = [
    "not a directory",
    "is a directory",
    "file exists",
    "too many levels of symbolic links",
    "cannot be mounted because it is inside",
    "must be mounted on ordinary directory",
];

/// Returns the last line that is not blank, or `""`.
pub(crate) fn last_line(output: &str) -> &str {
    output.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or_default()
}

/// Extracts the last error message from the runtime's log.
pub(crate) fn message(log: &str) -> String {
    let line = last_line(log);
    if let Some((_, rest)) = line.split_once("msg=\"")
        && let Some((quoted, _)) = rest.rsplit_once('"')
    {
        return quoted.replace("\\\"", "\"").replace("\\\\", "\\");
    }
    line.trim().to_owned()
}

/// Classifies an error message of the runtime as [`ExitKind::LaunchFailed`] or [`ExitKind::NodeFailed`].
pub(crate) fn kind(message: &str, spec: &LaunchSpec) -> ExitKind {
    if is_fault_of_request(message, spec) { ExitKind::LaunchFailed } else { ExitKind::NodeFailed }
}

fn is_fault_of_request(message: &str, spec: &LaunchSpec) -> bool {
    if contains_any(message, &NODE_SHORTAGES) {
        return false;
    }
    if contains_any(message, &REFUSED_REQUESTS) {
        return true;
    }
    let Some((_, source)) = message.split_once("error mounting \"") else { return false };
    let is_users_mount = Path::new(source).starts_with(pin::user_sources_folder(spec));
    is_users_mount || (matches!(spec.root, Root::Image(_)) && contains_any(message, &IMAGE_CONFLICTS))
}

fn contains_any(message: &str, fragments: &[&str]) -> bool {
    fragments.iter().any(|fragment| message.contains(fragment))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::tests::spec;
    use crate::launch::spec::ImageRoot;

    #[test]
    fn each_error_of_the_runtime_has_its_side() {
        // The job has an image, the request is at fault, and the message of runc 1.1.5 without its common beginning.
        let rows = [
            (false, true, "unable to set memory limit to 1048576 (current usage: 1515520, peak usage: 1728512)"),
            (false, true, "container init was OOM-killed (memory limit too low?)"),
            (false, true, "unable to setup user: uids and gids must be in range 0-2147483647"),
            (
                false,
                true,
                "error mounting \"/node/share/places/named/folder0\" to rootfs at \"/usr/x\": mkdir /r/usr/x: read-only file system",
            ),
            (
                false,
                true,
                "error mounting \"/node/share/places/named/file1\" to rootfs at \"/usr/share\": mount /f1:/usr/share (via /proc/self/fd/6), \
                 flags: 0x1000: not a directory",
            ),
            (
                false,
                false,
                "error mounting \"/node/share/places/named/folder0\" to rootfs at \"/data\": mkdir /r/data: no space left on device",
            ),
            (true, true, "error mounting \"tmpfs\" to rootfs at \"/dev\": mount tmpfs:/dev: not a directory"),
            (
                true,
                true,
                "error mounting \"/n/run\" to rootfs at \"/.gpun\": \"/r/proc/1\" cannot be mounted because it is inside /proc",
            ),
            (true, false, "error mounting \"proc\" to rootfs at \"/proc\": mount proc:/proc: operation not permitted"),
            (false, false, "error mounting \"tmpfs\" to rootfs at \"/dev\": mount tmpfs:/dev: not a directory"),
            (false, false, "unable to apply cgroup configuration: mountpoint for cgroup not found"),
            (
                false,
                false,
                "unable to apply cgroup configuration: failed to write \"0-99\": write /sys/fs/cgroup/cpuset/x/cpuset.cpus: \
                 numerical result out of range",
            ),
            (false, false, "exec: \"/.gpun/init\": stat /.gpun/init: no such file or directory"),
            (false, false, "sethostname: invalid argument"),
            (false, false, "container with id job_7.2 already exists"),
            (false, false, "exit code 1"),
        ];
        let image = Root::Image(ImageRoot {
            path: "/i".into(),
            in_depot: None,
            tag: None,
            digest: None,
            read_only: false,
            remap_root: false,
            entrypoint: false,
            mount_home: false,
            work_dir: None,
            env_override: vec![],
        });
        for (of_image, is_request, message) in rows {
            let root = if of_image { image.clone() } else { spec().root };
            let expected = if is_request { ExitKind::LaunchFailed } else { ExitKind::NodeFailed };
            assert_eq!(
                kind(&format!("runc run failed: {message}"), &LaunchSpec { root, ..spec() }),
                expected,
                "{message}"
            );
        }
    }

    #[test]
    fn the_runtimes_words_are_found() {
        let rows = [
            ("", ""),
            ("time=\"x\" level=error msg=\"runc run failed: no \\\"init\\\"\"\n", "runc run failed: no \"init\""),
            ("a warning\ntime=\"x\" level=error msg=\"last\"\n\n", "last"),
            ("fatal: plain\n", "fatal: plain"),
        ];
        for (said, expected) in rows {
            assert_eq!(message(said), expected, "{said}");
        }
    }
}

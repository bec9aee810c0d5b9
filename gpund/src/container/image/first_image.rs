//! Keeps a restored job in the image in which it began.
//!
//! An image on this machine is named by its path, and its user may rebuild or remove it while the job runs. So the
//! image's digest is in the run folder, which a checkpoint holds. An image of the depot is named by its digest anyway.

use std::path::{Path, PathBuf};

use gpund_store::image::layer_store::LayerStore;

use super::manifest::Image;
use crate::container::fetched_folder;
use crate::launch::error::{PrepareError, on_node};
use crate::launch::folder::JobDir;
use crate::launch::spec::{ImageRoot, LaunchSpec, Root};
use crate::sys::Sys;

const DIGEST_FILE: &str = "image-digest";

/// Returns true for a restore that may find its image in the store although its path no longer leads to one.
pub(crate) fn may_outlive_its_path(spec: &LaunchSpec) -> bool {
    spec.resume.is_some() && matches!(&spec.root, Root::Image(image) if image.in_depot.is_none())
}

/// Returns the image to mount, and holds its layers. `present` is the one that the job's path leads to now.
pub(super) fn choose(
    sys: &dyn Sys,
    dir: &JobDir,
    spec: &LaunchSpec,
    wanted: &ImageRoot,
    present: Option<Image>,
) -> Result<Image, PrepareError> {
    let path = wanted.path.display();
    if !may_outlive_its_path(spec) {
        let image = present
            .ok_or_else(|| PrepareError::node(format!("the image {path} was removed while the job was starting")))?;
        if wanted.in_depot.is_none() {
            let file = digest_file(dir.path());
            sys.create(&file, image.digest.as_bytes(), 0o600, None).map_err(on_node("cannot write", &file))?;
        }
        return Ok(image);
    }
    // The checkpoint of an earlier version has no digest.
    let first =
        sys.read(&digest_file(&fetched_folder(dir))).ok().map(|text| String::from_utf8_lossy(&text).into_owned());
    let found = match first {
        Some(first) if present.as_ref().is_none_or(|image| image.digest != first) => {
            LayerStore::new(sys, spec).find_by_digest(&first)?
        }
        _ => present,
    };
    found.ok_or_else(|| {
        let node = &spec.node_name;
        PrepareError::node(format!("its image {path} was changed or removed, and {node} does not have the earlier one"))
    })
}

fn digest_file(job_folder: &Path) -> PathBuf {
    job_folder.join("run").join(DIGEST_FILE)
}

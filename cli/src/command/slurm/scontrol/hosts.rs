//! `scontrol show hostnames`, `hostlist` and `hostlistsorted`, which work without a controller.

use std::fs;

use gpun_compat::text::hostlist::{self, Form};

use super::fail;
use crate::{
    out::{Out, complain},
    slurm,
};

/// Expands or compresses a host list. `hostnames` defaults to the current job's nodes, and the other two forms also
/// take the absolute path of a file with names.
pub(super) fn show(form: Form, list: Option<&str>, out: &mut Out) -> u8 {
    let text = match (list, form) {
        (Some(path), Form::List | Form::Sorted) if path.starts_with('/') => match fs::read_to_string(path) {
            Ok(names) => names.split_whitespace().collect::<Vec<_>>().join(","),
            Err(_) => return fail(&format!("Can not open {path}")),
        },
        (Some(list), _) => list.to_owned(),
        (None, Form::Names) => {
            let job_nodes = slurm::variable("SLURM_JOB_NODELIST").or_else(|| slurm::variable("SLURM_NODELIST"));
            let Some(list) = job_nodes.filter(|list| !list.is_empty()) else {
                complain("scontrol: error: host list is empty");
                return 0;
            };
            list
        }
        (None, _) => return fail("invalid encode argument"),
    };
    match hostlist::show(form, &text) {
        Ok(shown) => {
            out.text(&shown);
            0
        }
        Err(error) => {
            complain(error.trim_end());
            1
        }
    }
}

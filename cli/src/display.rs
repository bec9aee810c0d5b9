//! Gathers what a listing needs besides its records: the cluster's settings, its time, the time zone and user names.

use std::{cell::RefCell, collections::BTreeSet};

use gpun_compat::{format::FormatContext, text::moment::Style};
use gpun_proto::core::view::{ClusterView, NodeView};
use jiff::tz::TimeZone;

use crate::{people::People, slurm};

/// The context in which records are formatted.
pub struct Display {
    cluster: String,
    now_s: i64,
    zone: TimeZone,
    def_mem_per_cpu_mib: Option<u64>,
    people: RefCell<People>,
}

impl Display {
    /// Creates the context for a cluster. `now_ms` is the controller's time in milliseconds since 1970.
    pub fn new(cluster: &ClusterView, now_ms: u64, zone: &TimeZone) -> Self {
        Self {
            cluster: cluster.settings.cluster_name.clone(),
            def_mem_per_cpu_mib: cluster.settings.def_mem_per_cpu.map(|memory| memory.0),
            ..Self::plain(now_ms, zone)
        }
    }

    /// Creates a context without the cluster's settings, for columns that do not need them.
    pub fn plain(now_ms: u64, zone: &TimeZone) -> Self {
        Self {
            cluster: String::new(),
            now_s: i64::try_from(now_ms / 1000).unwrap_or(i64::MAX),
            zone: zone.clone(),
            def_mem_per_cpu_mib: None,
            people: RefCell::default(),
        }
    }

    /// Returns the cluster's name, which is empty after [`Display::plain`].
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Calls `print` with this context in the form that the formatters take. `noconvert` is the value of `--noconvert`.
    pub fn with<T>(&self, noconvert: bool, print: impl FnOnce(&FormatContext<'_>) -> T) -> T {
        print(&FormatContext {
            now_s: self.now_s,
            zone: &self.zone,
            style: Style::from_env(slurm::variable("SLURM_TIME_FORMAT").as_deref()),
            cluster: &self.cluster,
            user_name: &|uid| self.user_name(uid),
            def_mem_per_cpu_mib: self.def_mem_per_cpu_mib,
            bitstr_len: slurm::variable("SLURM_BITSTR_LEN"),
            noconvert,
        })
    }

    fn user_name(&self, uid: u32) -> Option<String> {
        let mut people = self.people.try_borrow_mut().ok()?;
        Some(people.find(uid)?.name.clone())
    }
}

/// Returns the names of the nodes that the last plan has reserved for waiting jobs.
pub fn planned(nodes: &[NodeView]) -> BTreeSet<String> {
    nodes.iter().filter(|view| view.planned).map(|view| view.node.name.clone()).collect()
}

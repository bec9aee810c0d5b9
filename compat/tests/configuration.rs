//! Tests the output of `scontrol show config`.

use std::collections::BTreeSet;

use gpun_compat::scontrol::config;
use gpun_core::{
    TimeMs,
    settings::Settings,
    view::{ClusterView, HistoryView},
};

use crate::common::format_context_at;

/// 2026-12-01T05:35:39Z.
const STARTED_S: u64 = 1_796_103_339;

#[test]
fn the_configuration_has_what_scripts_read() {
    let view = ClusterView {
        settings: Settings { cluster_name: "ref".to_owned(), ..Settings::default() },
        version: "0.1.0".to_owned(),
        host: "vm".to_owned(),
        started: TimeMs(STARTED_S * 1000),
        next_job: 7,
        now: TimeMs((STARTED_S + 4) * 1000),
        more: vec![("GresTypes".to_owned(), "gpu".to_owned())],
        licenses: Vec::new(),
        history: HistoryView::default(),
        entry_version: 0,
    };
    let text = config::show(&view, &format_context_at(STARTED_S as i64 + 4));
    for line in [
        "Configuration data as of 2026-12-01T05:35:43\n",
        "\nMinJobAge               = 300 sec\n",
        "\nMaxArraySize            = 1000001\n",
        "\nProctrackType           = proctrack/cgroup\n",
        "\nGresTypes               = gpu\n",
        "\nAccountingStorageEnforce = none\n",
        "\nAccountingStorageTRES   = cpu,mem,node,billing,fs/disk,vmem,pages,gres/gpu\n",
        "\nAccountingStorageType   = accounting_storage/slurmdbd\n",
        "\nLicenses                = (null)\n",
        "\nSLURM_VERSION           = 24.11.5\n",
        "\nGPUNION_VERSION         = 0.1.0\n",
        "\n\nSlurmctld(primary) at vm is UP\n",
    ] {
        assert!(text.contains(line), "{line} in {text}");
    }
    let keys: Vec<&str> = text.lines().filter_map(|line| Some(line.split_once(" = ")?.0)).collect();
    assert_eq!(keys.iter().collect::<BTreeSet<_>>().len(), keys.len(), "each key stands once: {text}");
}

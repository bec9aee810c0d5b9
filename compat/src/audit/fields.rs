//! Lists the fields that a change sets, as `name=value`.

use gpun_core::{
    MemoryMib, TimeLimit, TimeMs,
    accounting::{
        AdminLevel, AssociationChange, Edit, Fairshare, Limits, PreemptMode, QosChange, QosFlag, limit::LimitEdit,
    },
    checkpoint::CheckpointOptions,
    command::{JobChange, NodeSettings, PartitionChange},
    dependency::Dependency,
    mail::MailOptions,
    partition::{MemoryLimit, PartitionState},
    priority::Billing,
    reboot::{NextState, RebootRequest},
    reservation::{Reservation, ReservationChange, ReservationFlag},
    settings::GpuDefaults,
    spec::{GresRequest, LicenseRequest},
};
use jiff::Timestamp;

use crate::{
    sacctmgr::{limit, settings, show::admin_name},
    text::{checkpoint, dependency, license, memory, time},
};

/// A field of a change.
pub(super) trait Field {
    fn text(&self) -> String;

    fn is_set(&self) -> bool {
        true
    }
}

/// Joins the fields that are set. The pattern has no `..`, so a new field of the type does not compile without a word.
macro_rules! fields {
    ($value:expr => $type:ident { $($field:ident),* $(; $($skipped:ident),*)? }) => {{
        let $type { $($field,)* $($($skipped: _,)*)? } = $value;
        list(&[$((stringify!($field), $field)),*])
    }};
}

pub(super) fn list(fields: &[(&str, &dyn Field)]) -> String {
    let set = fields.iter().filter(|(_, field)| field.is_set());
    set.map(|(name, field)| format!("{name}={}", field.text())).collect::<Vec<_>>().join(" ")
}

pub(super) fn of_job(change: &JobChange) -> String {
    fields!(change => JobChange {
        name, time_limit, partitions, priority, nice, comment, node_list, exclude, requeue, begin, array_max_running,
        nodes_min, nodes_max, ntasks, cpus_per_task, memory_per_node, memory_per_cpu, features, account, qos, std_out,
        std_err, deadline, work_dir, dependency, licenses, features_text, wckey, contiguous, gres, gres_per_task,
        mincpus, prefer, time_min, extra, admin_comment, tmp_disk, reservation, oversubscribe, end_time, std_in,
        ntasks_per_node, cpus, mail_events, mail_to; feature_sets
    })
}

pub(super) fn of_node(change: &NodeSettings) -> String {
    fields!(change => NodeSettings { weight, available_features, active_features, comment, extra })
}

pub(super) fn of_reboot(request: &RebootRequest) -> String {
    fields!(request => RebootRequest { is_asap, next_state, reason })
}

pub(super) fn of_partition(change: &PartitionChange) -> String {
    fields!(change => PartitionChange {
        state, max_time, default_time, is_default, nodes, nodes_add, nodes_remove, min_nodes, max_nodes, priority_tier,
        priority_job_factor, hidden, root_only, allow_accounts, deny_accounts, allow_groups, allow_qos, deny_qos,
        def_mem, max_mem, exclusive, preempt_mode, grace_s, billing, qos, no_root, needs_reservation, for_gpus,
        checkpoint, seals, max_cpus_per_node, workspace_every_s
    })
}

pub(super) fn of_new_reservation(new: &Reservation) -> String {
    fields!(new => Reservation { start, end, nodes, node_count, users, accounts, partition, flags; name, uids, created })
}

pub(super) fn of_reservation(change: &ReservationChange) -> String {
    fields!(change => ReservationChange { start, end, duration_s, nodes, users, accounts, flags })
}

pub(super) fn of_association(change: &AssociationChange) -> String {
    let fields = fields!(change => AssociationChange { fairshare, priority, qos, default_qos; limits });
    with_limits(fields, &change.limits, settings::ASSOCIATION_LABELS)
}

pub(super) fn of_qos(change: &QosChange) -> String {
    let fields = fields!(change => QosChange {
        description, priority, grace_s, preempt, preempt_mode, preempt_exempt_s, flags, flags_add, flags_remove,
        usage_factor_millionths, usage_threshold_millionths; limits
    });
    with_limits(fields, &change.limits, settings::QOS_LABELS)
}

/// Adds the limits in the notation of `sacctmgr`, in which -1 removes one.
fn with_limits(fields: String, edits: &[LimitEdit], labels: &[(&str, gpun_core::accounting::Rule)]) -> String {
    let mut parts = vec![fields];
    for edit in edits {
        let rule = edit.limit.rule;
        let label = labels.iter().find(|(_, known)| *known == rule);
        let label = label.map_or_else(|| format!("{rule:?}"), |(label, _)| (*label).to_owned());
        let value = match (edit.value, &edit.limit.tres) {
            (None, None) => "-1".to_owned(),
            (None, Some(tres)) => format!("{}=-1", limit::tres_name(tres)),
            (Some(_), _) => {
                let mut limits = Limits::default();
                limits.edit(std::slice::from_ref(edit));
                limit::show(&limits, rule)
            }
        };
        parts.push(format!("{label}={value}"));
    }
    parts.join(" ").trim_start().to_owned()
}

impl<T: Field> Field for Option<T> {
    fn text(&self) -> String {
        self.as_ref().map(T::text).unwrap_or_default()
    }

    fn is_set(&self) -> bool {
        self.is_some()
    }
}

impl<T: Field> Field for Vec<T> {
    fn text(&self) -> String {
        self.iter().map(T::text).collect::<Vec<_>>().join(",")
    }

    fn is_set(&self) -> bool {
        !self.is_empty()
    }
}

impl<T: Field + Clone> Field for Edit<T> {
    fn text(&self) -> String {
        if let Self::To(value) = self { value.text() } else { "-1".to_owned() }
    }

    fn is_set(&self) -> bool {
        !self.is_keep()
    }
}

impl Field for gpun_core::accounting::QosListChange {
    fn text(&self) -> String {
        settings::show_qos_list(self).unwrap_or_default()
    }

    fn is_set(&self) -> bool {
        *self != Self::Keep
    }
}

impl Field for String {
    /// A text that could be read as further fields is quoted.
    fn text(&self) -> String {
        let is_word = !self.is_empty() && !self.contains(|c: char| c.is_whitespace() || c == '"');
        if is_word { self.clone() } else { format!("\"{}\"", self.replace('\\', "\\\\").replace('"', "\\\"")) }
    }
}

macro_rules! field_texts {
    ($($($type:ty),+ => |$value:ident| $text:expr;)*) => {
        $($(impl Field for $type {
            fn text(&self) -> String {
                let $value = self;
                $text
            }
        })+)*
    };
}

field_texts! {
    bool, i32, u32, u64 => |value| value.to_string();
    (String, u32) => |named| named.0.text();
    MemoryMib => |size| memory::exact(size.0);
    TimeLimit => |limit| limit.seconds().map_or_else(|| "UNLIMITED".to_owned(), time::long);
    TimeMs => |time| Timestamp::from_second(time.as_s().cast_signed()).unwrap_or(Timestamp::MAX).to_string();
    Dependency => |value| dependency::text(value);
    LicenseRequest => |request| license::text(std::slice::from_ref(request));
    GresRequest => |gres| [Some(&gres.name), gres.kind.as_ref(), Some(&gres.count.to_string())]
        .into_iter().flatten().map(String::text).collect::<Vec<_>>().join(":");
    CheckpointOptions => |options| checkpoint::show(*options);
    PreemptMode => |mode| settings::mode_name(*mode).to_owned();
    QosFlag => |flag| settings::flag_names(&[*flag]);
    AdminLevel => |level| admin_name(*level).to_owned();
    Fairshare => |share| if let Fairshare::Shares(shares) = share { shares.to_string() } else { "parent".to_owned() };
    PartitionState, ReservationFlag, NextState, MemoryLimit, MailOptions, Billing, GpuDefaults =>
        |value| format!("{value:?}").text();
}

//! Groups nodes into lines, sorts the lines and prints them, as `sinfo` does.
//!
//! The format decides the grouping: nodes share a line if they agree in every printed field whose [`Scope`] separates
//! lines.

use std::collections::BTreeSet;

use gpun_core::view::{NodeView, PartitionView};

use super::{
    fields::{FIELDS, Field, Group, Scope, by_letter, by_name},
    options::Options,
};
use crate::{
    format::{
        CommandOutput, FormatContext, SortField, SortKey, compare_keys, letter_list, name_list, sort_fields,
        template::Template,
    },
    names::node_state,
    option::List,
    text::moment,
};

/// The minimum width of a column that grows to fit its longest value.
const MIN_FITTED_WIDTH: usize = 9;

/// The state of the cluster that `sinfo` reports on.
#[derive(Debug, Clone, Copy)]
pub struct Cluster<'a> {
    /// Partitions in the order of the configuration.
    pub partitions: &'a [PartitionView],
    pub nodes: &'a [NodeView],
    /// Names of nodes that the plan keeps for waiting jobs.
    pub planned: &'a BTreeSet<String>,
}

/// A line of output, before it is formatted.
struct Line<'a> {
    /// The values that all nodes of the line have in common.
    key: Vec<String>,
    /// The position of the line's partition in the configuration.
    partition_index: usize,
    group: Group<'a>,
}

/// Returns the format that the options select. `fit` holds the widths of the partition column and the node column.
pub fn template(options: &Options, fit: (usize, usize)) -> Template {
    if let Some(names) = &options.long_format {
        return Template::names(names, by_name);
    }
    let text = options.format.clone().unwrap_or_else(|| default_format(options, fit));
    if text == "%all" {
        let all: Vec<String> = FIELDS.iter().filter_map(|f| f.letter).map(|c| format!("%{c}")).collect();
        return Template::letters(&all.join("|"), by_letter);
    }
    Template::letters(&text, by_letter)
}

fn default_format(options: &Options, (partition_width, node_width): (usize, usize)) -> String {
    if options.reasons && options.long {
        "%20E %12U %19H %6t %N".to_owned()
    } else if options.reasons {
        "%20E %9u %19H %N".to_owned()
    } else if options.summarize {
        format!("%{partition_width}P %.5a %.10l %.16F %N")
    } else if options.by_node && options.long {
        format!("%{node_width}N %.6D %.{partition_width}P %.11T %4c %.8z %.6m %.8d %.6w %.8f %20E")
    } else if options.by_node {
        format!("%{node_width}N %.6D %.{partition_width}P %6t")
    } else if options.long {
        format!("%{partition_width}P %.5a %.10l %.10s %.4r %.8h %.10g %.6D %.11T %.11i %N")
    } else {
        format!("%{partition_width}P %.5a %.10l %.6D %.6t %N")
    }
}

/// Returns the output of `sinfo`.
pub fn report(cluster: Cluster<'_>, options: &Options, shown: &FormatContext<'_>) -> CommandOutput {
    let mut out = CommandOutput::default();
    if options.long {
        out.stdout.push_str(&format!("{}\n", moment::headline(shown.now_s, shown.zone)));
    }
    let partitions: Vec<&PartitionView> = cluster.partitions.iter().filter(|p| shows_partition(p, options)).collect();
    let template = template(options, widths(&partitions, cluster.nodes));
    for name in &template.unknown {
        out.stderr.push_str(&match options.long_format {
            Some(_) => format!("sinfo: error: Invalid job format specification: {name}\n"),
            None => format!("Invalid node format specification: {name}\n"),
        });
    }
    if !options.no_header {
        template.line(&mut out.stdout, |i| FIELDS.get(i).map_or("", |f| f.header).to_owned());
    }
    let mut lines = group_nodes(&partitions, cluster, options, &template, shown);
    let default_sort = if options.by_node || options.reasons { "N" } else { "#P,-t" };
    sort(&mut lines, &sort_fields(options.sort.as_deref().unwrap_or(default_sort)), shown);
    for line in &lines {
        template.line_by_width(&mut out.stdout, |index, width| {
            FIELDS.get(index).map_or_else(String::new, |field| cell(field, &line.group, width, shown))
        });
    }
    out
}

/// Returns a field's text. The default partition keeps its `*` in a column that is too narrow for the name.
fn cell(field: &Field, group: &Group<'_>, width: Option<usize>, shown: &FormatContext<'_>) -> String {
    let partition = &group.partition.partition;
    match width {
        Some(width) if field.letter == Some('P') && partition.is_default => {
            partition.name.chars().take(width.saturating_sub(1)).chain(['*']).collect()
        }
        _ => (field.value)(group, shown),
    }
}

/// Returns whether the options select a partition.
pub fn shows_partition(view: &PartitionView, options: &Options) -> bool {
    match &options.partitions {
        Some(names) => names.contains(&view.partition.name),
        None => options.all || !view.partition.hidden,
    }
}

/// Returns whether the options select a node.
pub fn shows_node(view: &NodeView, cluster: Cluster<'_>, options: &Options) -> bool {
    let state = node_state::of(view, cluster.planned.contains(&view.node.name));
    options.nodes.as_ref().is_none_or(|names| names.contains(&view.node.name))
        && options.states.as_ref().is_none_or(|filter| filter.matches(state))
        && (!options.dead || state.not_responding)
        && (!options.responding || !state.not_responding)
        && (!options.reasons || node_state::mark(view).is_some())
}

/// Returns the widths that fit the longest partition name, including the default's `*`, and the longest node name.
fn widths(partitions: &[&PartitionView], nodes: &[NodeView]) -> (usize, usize) {
    let partition = partitions.iter().map(|p| p.partition.name.chars().count() + usize::from(p.partition.is_default));
    let node = nodes.iter().map(|n| n.node.name.chars().count());
    (partition.max().unwrap_or(0).max(MIN_FITTED_WIDTH), node.max().unwrap_or(0).max(MIN_FITTED_WIDTH))
}

/// Puts nodes with the same values on one line.
fn group_nodes<'a>(
    partitions: &[&'a PartitionView],
    cluster: Cluster<'a>,
    options: &Options,
    template: &Template,
    shown: &FormatContext<'_>,
) -> Vec<Line<'a>> {
    let fields: Vec<&Field> = template.fields().filter_map(|index| FIELDS.get(index)).collect();
    // A partition without nodes gets a line only if lines name their partition.
    let shows_empty_partitions =
        fields.iter().any(|field| matches!(field.letter, Some('P' | 'R'))) && !options.by_node && !options.reasons;
    let separating: Vec<&Field> = fields.into_iter().filter(|field| separates_lines(field.scope, options)).collect();

    let mut lines: Vec<Line<'a>> = Vec::new();
    for (partition_index, partition) in partitions.iter().enumerate() {
        let members = cluster.nodes.iter().filter(|view| partition.nodes.contains(&view.node.name));
        let mut nodes: Vec<&NodeView> = members.filter(|view| shows_node(view, cluster, options)).collect();
        nodes.sort_by_key(|view| node_order(&view.node.name));
        for view in &nodes {
            let group = Group { partition, nodes: vec![*view], planned: cluster.planned };
            let mut key = line_key(&group, &separating, shown);
            if options.by_node {
                // With `-N`, each node has its own line in each partition, even if the format shows neither.
                key.push(partition_index.to_string());
                key.push(view.node.name.clone());
            }
            merge_line(&mut lines, Line { key, partition_index, group });
        }
        if nodes.is_empty() && shows_empty_partitions {
            let group = Group { partition, nodes: Vec::new(), planned: cluster.planned };
            let key = line_key(&group, &separating, shown);
            merge_line(&mut lines, Line { key, partition_index, group });
        }
    }
    lines
}

fn separates_lines(scope: Scope, options: &Options) -> bool {
    match scope {
        Scope::Partition | Scope::Node => true,
        Scope::Range => options.exact,
        Scope::Sum => false,
    }
}

fn line_key(group: &Group<'_>, separating: &[&Field], shown: &FormatContext<'_>) -> Vec<String> {
    separating.iter().map(|field| (field.value)(group, shown)).collect()
}

/// Adds the nodes of `new` to the line with the same key, or appends `new` if there is no such line.
fn merge_line<'a>(lines: &mut Vec<Line<'a>>, new: Line<'a>) {
    let Some(line) = lines.iter_mut().find(|line| line.key == new.key) else {
        lines.push(new);
        return;
    };
    for view in new.group.nodes {
        // A line may cover several partitions, and a node that is in more than one of them must count once.
        if !line.group.nodes.iter().any(|listed| listed.node.id == view.node.id) {
            line.group.nodes.push(view);
        }
    }
}

/// Returns a key that sorts names by their trailing number, so that `n2` comes before `n10`.
fn node_order(name: &str) -> (String, u64) {
    // Any 18 digits fit into a `u64`.
    let digits = name.bytes().rev().take_while(u8::is_ascii_digit).count().min(18);
    let (prefix, tail) = name.split_at(name.len() - digits);
    (prefix.to_owned(), tail.parse().unwrap_or(0))
}

fn sort(lines: &mut Vec<Line<'_>>, fields: &[SortField], shown: &FormatContext<'_>) {
    let mut keyed: Vec<(Vec<SortKey>, Line<'_>)> =
        lines.drain(..).map(|line| (fields.iter().map(|f| key(*f, &line, shown)).collect(), line)).collect();
    keyed.sort_by(|a, b| compare_keys(&a.0, &b.0, fields));
    lines.extend(keyed.into_iter().map(|(_, line)| line));
}

fn key(field: SortField, line: &Line<'_>, shown: &FormatContext<'_>) -> SortKey {
    let group = &line.group;
    match field.letter {
        'P' | 'R' if field.natural => SortKey::unsigned(line.partition_index as u64),
        't' | 'T' => SortKey::unsigned(u64::from(group.first_state().map_or(0, |state| state.rank()))),
        'D' => SortKey::unsigned(group.nodes.len() as u64),
        'N' | 'n' => group.nodes.first().map_or(SortKey::Text(String::new()), |view| {
            let (prefix, number) = node_order(&view.node.name);
            // The NUL and the leading zeros make the text sort by prefix, then by number.
            SortKey::Text(format!("{prefix}\0{number:020}"))
        }),
        'c' => SortKey::unsigned(group.nodes.iter().map(|view| u64::from(view.node.inventory.cpus)).min().unwrap_or(0)),
        'm' => SortKey::unsigned(group.nodes.iter().map(|view| view.node.inventory.memory.0).min().unwrap_or(0)),
        'w' => {
            SortKey::unsigned(group.nodes.iter().map(|view| u64::from(view.node.inventory.weight)).min().unwrap_or(0))
        }
        'l' => SortKey::unsigned(group.partition.partition.max_time.seconds().unwrap_or(u64::MAX)),
        'H' => SortKey::unsigned(
            group.nodes.first().and_then(|view| node_state::mark(view)).map_or(0, |mark| mark.since.0),
        ),
        other => match by_letter(other).and_then(|i| FIELDS.get(i)) {
            Some(f) => SortKey::Text((f.value)(group, shown)),
            None => SortKey::Number(0),
        },
    }
}

/// Returns the output of `--helpstate`, `--helpformat` or `--helpFormat`.
pub fn list(what: List) -> String {
    match what {
        List::States => node_state::list().split(',').map(|n| format!("{n}\n")).collect(),
        List::Letters => letter_list(FIELDS.iter().filter_map(|f| f.letter)),
        List::Names => name_list(FIELDS.iter().map(|f| f.name)),
    }
}

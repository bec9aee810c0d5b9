//! Describes an MPI program to its tasks: its name, its size, and which rank runs on which node.

use gpun_compat::step::srun::Mpi;
use gpun_proto::pb::{StepMpi, StepRanks};

use super::NodeTasks;

/// Returns the description of the MPI program that runs as `step`, such as `7.0`.
///
/// `secret` becomes part of a PMIx namespace, which keeps others from joining the program. The caller must set `here`
/// for each node.
pub(crate) fn describe_program(kind: Mpi, step: &str, secret: &str, nodes: &[NodeTasks]) -> StepMpi {
    let size = nodes.iter().map(|(_, ranks)| ranks.len() as u32).sum();
    let (kind, name) = match kind {
        Mpi::Pmi2 => ("pmi2", step.to_owned()),
        Mpi::Pmix => ("pmix", format!("gpunion.{step}.{secret}")),
    };
    StepMpi {
        kind: kind.to_owned(),
        name,
        size,
        mapping: process_mapping(nodes, size),
        nodes: nodes.iter().map(|(name, _)| name.clone()).collect(),
        ranks: nodes.iter().map(|(_, ranks)| StepRanks { ranks: ranks.clone() }).collect(),
        here: 0,
    }
}

/// Returns the `PMI_*` variables of one task. Only a PMI-2 program has any.
pub(crate) fn task_variables(program: Option<&StepMpi>, task: u32) -> Vec<Vec<u8>> {
    match program {
        Some(program) if program.kind == "pmi2" => vec![
            format!("PMI_RANK={task}").into_bytes(),
            format!("PMI_SIZE={}", program.size).into_bytes(),
            format!("PMI_JOBID={}", program.name).into_bytes(),
        ],
        _ => Vec::new(),
    }
}

/// Consecutive ranks that are spread evenly over consecutive nodes.
struct RankBlock {
    first_node: usize,
    node_count: usize,
    ranks_per_node: usize,
}

/// Returns which rank is on which node, in MPICH's format: one `(first node,nodes,ranks on each)` for each
/// [`RankBlock`], in the order of the ranks.
fn process_mapping(nodes: &[NodeTasks], size: u32) -> String {
    let mut node_of_rank = vec![0; size as usize];
    for (node, (_, ranks)) in nodes.iter().enumerate() {
        for rank in ranks {
            if let Some(slot) = node_of_rank.get_mut(*rank as usize) {
                *slot = node;
            }
        }
    }
    let mut blocks: Vec<RankBlock> = Vec::new();
    for run in node_of_rank.chunk_by(|a, b| a == b) {
        let node = run[0];
        match blocks.last_mut() {
            Some(block) if block.ranks_per_node == run.len() && block.first_node + block.node_count == node => {
                block.node_count += 1;
            }
            _ => blocks.push(RankBlock { first_node: node, node_count: 1, ranks_per_node: run.len() }),
        }
    }
    let blocks: Vec<String> = blocks
        .iter()
        .map(|block| format!("({},{},{})", block.first_node, block.node_count, block.ranks_per_node))
        .collect();
    format!("(vector,{})", blocks.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_are_mapped_as_mpich_reads_it() {
        for (ranks, expected) in [
            (&[&[0, 1][..], &[2, 3]][..], "(vector,(0,2,2))"),
            (&[&[0, 1, 2], &[3]], "(vector,(0,1,3),(1,1,1))"),
            (&[&[0, 2], &[1, 3]], "(vector,(0,2,1),(0,2,1))"),
            (&[&[0]], "(vector,(0,1,1))"),
        ] {
            let nodes: Vec<_> = ranks.iter().map(|ranks| ("n".to_owned(), ranks.to_vec())).collect();
            assert_eq!(describe_program(Mpi::Pmi2, "7.0", "", &nodes).mapping, expected);
        }
    }
}

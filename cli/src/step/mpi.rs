//! What the tasks of an MPI program are told of each other when they begin.

use gpun_compat::step::srun::Mpi;
use gpun_proto::pb::{StepMpi, StepRanks};

/// The program whose ranks these are, node by node. `secret` keeps others from joining it.
pub fn program(kind: Mpi, step: &str, secret: &str, nodes: &[(String, Vec<u32>)]) -> StepMpi {
    let size = nodes.iter().map(|(_, ranks)| ranks.len() as u32).sum();
    let (kind, name) = match kind {
        Mpi::Pmi2 => ("pmi2", step.to_owned()),
        Mpi::Pmix => ("pmix", format!("gpunion.{step}.{secret}")),
    };
    StepMpi {
        kind: kind.to_owned(),
        name,
        size,
        mapping: mapping(nodes, size),
        nodes: nodes.iter().map(|(name, _)| name.clone()).collect(),
        ranks: nodes.iter().map(|(_, ranks)| StepRanks { ranks: ranks.clone() }).collect(),
        here: 0,
    }
}

/// Variables of one task.
pub fn of_task(program: Option<&StepMpi>, task: u32) -> Vec<Vec<u8>> {
    let Some(program) = program.filter(|program| program.kind == "pmi2") else { return Vec::new() };
    let variables = [("PMI_RANK", task.to_string()), ("PMI_SIZE", program.size.to_string())];
    let named = variables.into_iter().chain([("PMI_JOBID", program.name.clone())]);
    named.map(|(name, value)| format!("{name}={value}").into_bytes()).collect()
}

/// Which rank is on which node, as MPICH writes it: blocks of ranks in their order, each as `(first node,nodes,ranks on each)`.
fn mapping(nodes: &[(String, Vec<u32>)], size: u32) -> String {
    let mut node_of = vec![0; size as usize];
    for (node, (_, ranks)) in nodes.iter().enumerate() {
        for rank in ranks {
            if let Some(at) = node_of.get_mut(*rank as usize) {
                *at = node;
            }
        }
    }
    let mut blocks: Vec<(usize, usize, usize)> = Vec::new();
    for run in node_of.chunk_by(|a, b| a == b) {
        match blocks.last_mut() {
            Some((first, nodes, each)) if *each == run.len() && *first + *nodes == run[0] => *nodes += 1,
            _ => blocks.push((run[0], 1, run.len())),
        }
    }
    let blocks: Vec<String> = blocks.iter().map(|(first, nodes, each)| format!("({first},{nodes},{each})")).collect();
    format!("(vector,{})", blocks.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_are_mapped_as_mpich_reads_it() {
        for (ranks, right) in [
            (&[&[0, 1][..], &[2, 3]][..], "(vector,(0,2,2))"),
            (&[&[0, 1, 2], &[3]], "(vector,(0,1,3),(1,1,1))"),
            (&[&[0, 2], &[1, 3]], "(vector,(0,2,1),(0,2,1))"),
            (&[&[0]], "(vector,(0,1,1))"),
        ] {
            let nodes: Vec<_> = ranks.iter().map(|ranks| ("n".to_owned(), ranks.to_vec())).collect();
            assert_eq!(program(Mpi::Pmi2, "7.0", "", &nodes).mapping, right);
        }
    }
}
